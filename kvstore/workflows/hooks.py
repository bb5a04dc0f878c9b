"""The application's context managers around each attempt of a step, and around a worker's life.

Invariant: a hook sees the exceptions that pass through it, but can neither suppress nor replace them. A failed step
           would otherwise complete without a result, or be retried against its `no_retry`.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from typing import Any

from kvstore.recipes.tasks import first
from kvstore.workflows.values import hints
from kvstore.workflows.worker_tasks import log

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


class Entered:
    """Enters a hook's context manager, and ignores what its exit returns. `async with` takes either kind."""

    def __init__(self, manager: Any) -> None:
        if not isinstance(manager, AbstractContextManager | AbstractAsyncContextManager):
            raise TypeError(f"a hook must return a context manager, not {manager!r:.60}")
        self._manager: Any = manager
        self._is_async = isinstance(manager, AbstractAsyncContextManager)

    def __enter__(self) -> None:
        self._manager.__enter__()

    def __exit__(self, *error: Any) -> None:
        with _keeping(error[1]):
            self._manager.__exit__(*error)

    async def __aenter__(self) -> None:
        await self._manager.__aenter__() if self._is_async else self.__enter__()

    async def __aexit__(self, *error: Any) -> None:
        with _keeping(error[1]):
            await self._manager.__aexit__(*error) if self._is_async else self._manager.__exit__(*error)


@contextmanager
def _keeping(passing: BaseException | None) -> Iterator[None]:
    """After a success, the hook's error counts: it may have failed to commit the step's work."""
    try:
        yield
    except Exception as error:
        if passing is None:
            raise
        if error is not passing:
            log.warning("a hook raised %r while it handled %r", error, passing, exc_info=error)


@asynccontextmanager
async def entered_in_task(manager: Any) -> AsyncIterator[None]:
    """One task enters and leaves it, as task groups and context variables require. A SyncClient uses one per call.

    The caller gets the context variables that it has set.
    """
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[Context] = loop.create_future()
    leaving = asyncio.Event()

    async def hold() -> None:
        async with Entered(manager):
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
