"""The application's context managers around each attempt of a step, and around a worker's life.

Invariant: a hook sees the exceptions that pass through it, but cannot suppress them. A failed step would otherwise
           complete without a result.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from typing import Any

from kvstore.recipes.tasks import first
from kvstore.workflows.values import hints

Manager = AbstractContextManager[Any] | AbstractAsyncContextManager[Any]
Hook = Callable[..., Manager]


def checked(hook: Hook | None, name: str) -> Callable[[Any], Manager] | None:
    """The hook as a function of one argument, which it need not take. Raises TypeError."""
    if hook is None:
        return None
    undecorated = inspect.isgeneratorfunction, inspect.isasyncgenfunction, inspect.iscoroutinefunction
    if not callable(hook) or any(test(hook) for test in undecorated):
        raise TypeError(f"{name} must return a context manager: decorate it with @contextmanager or its async form")
    signature = hints.signature(hook)
    for count in (1, 0):
        try:
            signature.bind(*[None] * count)
        except TypeError:
            continue
        return hook if count else lambda _: hook()
    raise TypeError(f"{name} must take one argument, or none")


@contextmanager
def entered(manager: Any) -> Iterator[None]:
    failure = None
    with manager:
        try:
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure


@asynccontextmanager
async def entered_on_loop(manager: Any) -> AsyncIterator[None]:
    """For either kind of context manager."""
    if not isinstance(manager, AbstractAsyncContextManager):
        with entered(manager):
            yield
        return
    failure = None
    async with manager:
        try:
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure


@asynccontextmanager
async def entered_in_task(manager: Any) -> AsyncIterator[None]:
    """One task enters and leaves it, as task groups and context variables require. A SyncClient uses one per call.

    The caller gets the context variables that it has set.
    """
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[Context] = loop.create_future()
    leaving = asyncio.Event()

    async def hold() -> None:
        async with entered_on_loop(manager):
            ready.set_result(copy_context())
            await leaving.wait()

    task = loop.create_task(hold())
    try:
        await first(ready, task)
        if ready.done():
            for variable, value in ready.result().items():
                variable.set(value)
            yield
    finally:
        leaving.set()
        if not (ready.done() or task.done()):
            task.cancel()
        await task
