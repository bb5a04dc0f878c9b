"""Notices a coroutine that is dropped without having been awaited.

Python reports one to a function of `warnings`, whatever the filters are. This module wraps that function, so a call
that is awaited costs nothing. tests/workflows/test_dropped_calls.py checks that Python still calls it.

Invariant: only a coroutine whose last reference the running code drops counts. The garbage collector finalizes those of
           other code too, at any time.
"""

import asyncio
import gc
import threading
import warnings
from types import CoroutineType
from typing import Any, cast

from kvstore.workflows.context import CURRENT

_CALLS = ("step ", "workflow ")  # the beginnings of the names that definitions give their coroutines
_warn = cast(Any, warnings)._warn_unawaited_coroutine
_collector: int | None = None  # the thread that is collecting garbage


def is_call(work: object) -> bool:
    """Whether this is the coroutine of a step or child."""
    return str(getattr(work, "__qualname__", "")).startswith(_CALLS)


def name_of(work: Any) -> str:
    return str(work.__qualname__) if is_call(work) else f"{work.__qualname__}()"


def _report(work: CoroutineType[Any, Any, Any]) -> None:
    if _collector != threading.get_ident():
        if (note := getattr(asyncio._get_running_loop(), "note_dropped", None)) is not None:
            note(name_of(work))
            return
        if is_call(work) and (context := CURRENT.get()) is not None and context.attempt:
            context.progress.dropped = name_of(work)
    _warn(work)


def _note_collection(phase: str, _: object) -> None:
    global _collector
    _collector = threading.get_ident() if phase == "start" else None


cast(Any, warnings)._warn_unawaited_coroutine = _report
gc.callbacks.append(_note_collection)
