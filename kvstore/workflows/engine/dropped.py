"""Notices a coroutine that is dropped without having been awaited.

Python itself finds them, so a call that is awaited costs nothing.

Invariant: only a coroutine whose last reference the running code drops counts. The garbage collector finalizes those of
           other code too, at any time.
"""

import asyncio
import gc
import inspect
import threading
from typing import Any

from kvstore.workflows.context import CURRENT
from kvstore.workflows.engine import asyncio_internals

_CALLS = ("step ", "workflow ")  # the beginnings of the names that definitions give their coroutines
_collector: int | None = None  # the thread that is collecting garbage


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
    elif is_call(work) and (context := CURRENT.get()) is not None and context.attempt:
        context.progress.dropped = name_of(work)
    return note is not None


def _note_collection(phase: str, _: object) -> None:
    global _collector
    _collector = threading.get_ident() if phase == "start" else None


asyncio_internals.intercept_unawaited(_report)
gc.callbacks.append(_note_collection)
