"""Notices a coroutine that is dropped without having been awaited.

Python itself finds them. A call in workflow code also gets a wrapper, which notices a test of its truth.

Invariant: only a coroutine whose last reference the running code drops counts. The garbage collector finalizes those of
           other code too, at any time.
"""

import asyncio
import functools
import gc
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any

from kvstore.workflows.context import CURRENT
from kvstore.workflows.engine import asyncio_internals

_CALLS = ("step ", "workflow ")  # the beginnings of the names that definitions give their coroutines
_collector: int | None = None  # the thread that is collecting garbage


class _CallCoroutine(Coroutine[Any, Any, Any]):
    """The coroutine of a call in workflow code. A plain one is true, so `if check():` would go on to act."""

    __slots__ = ("_work",)

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work = work

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

    def __repr__(self) -> str:
        return repr(self._work)

    def __bool__(self) -> bool:
        if (note := getattr(asyncio._get_running_loop(), "note_dropped", None)) is not None:
            note(name_of(self._work), certain=True)
        return True

    def __eq__(self, other: object) -> bool:
        return self is other if isinstance(other, Awaitable) else not self

    __hash__ = object.__hash__

    def __await__(self) -> Generator[Any, None, Any]:
        return self._work.__await__()

    def send(self, value: Any) -> Any:
        return self._work.send(value)

    def throw(self, error: Any, *_: Any) -> Any:
        return self._work.throw(error)

    def close(self) -> None:
        self._work.close()


def as_call[R](work: Coroutine[Any, Any, R], label: str = "") -> Coroutine[Any, Any, R]:
    """The error for a call that is never awaited shows the label."""
    if label:
        work.__qualname__ = label  # type: ignore[attr-defined]
    return _CallCoroutine(work) if hasattr(asyncio._get_running_loop(), "note_dropped") else work


def answering[**P, R](function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    """Decorates a primitive by whose result workflow code decides."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        return as_call(function(*args, **kwargs))

    return inspect.markcoroutinefunction(call)


def is_call(work: object) -> bool:
    """Whether this is the coroutine of a step or child."""
    return str(getattr(work, "__qualname__", "")).startswith(_CALLS)


def is_unstarted_call(work: Any) -> bool:
    return is_call(work) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED


def name_of(work: Any) -> str:
    return str(work.__qualname__) if is_call(work) else f"{getattr(work, '__qualname__', 'an awaitable')}()"


def _report(work: object) -> bool:
    """Returns whether it was workflow code's, whose replays would repeat Python's warning."""
    if _collector == threading.get_ident():
        return False
    if (note := getattr(asyncio._get_running_loop(), "note_dropped", None)) is not None:
        note(name_of(work))
    elif (context := CURRENT.get()) and context.attempt and (is_call(work) or context.payloads.checks.strict):
        context.progress.dropped = name_of(work)
    return note is not None


def _note_collection(phase: str, _: object) -> None:
    global _collector
    _collector = threading.get_ident() if phase == "start" else None


asyncio_internals.intercept_unawaited(_report)
gc.callbacks.append(_note_collection)
