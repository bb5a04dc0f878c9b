"""Waits for a condition that no event announces. A timeout says what was awaited."""

import asyncio
import functools
import inspect
import linecache
import time
from collections.abc import Callable

LOCAL_POLL_SECONDS = 0.005
POLL_SECONDS = 0.02  # for conditions that may send requests


async def until(
    true: Callable[[], object], *, seconds: float = 30.0, what: str = "", interval: float | None = None
) -> float:
    """Poll a function or coroutine function until it returns true, and return the elapsed seconds.

    Raises TimeoutError, which names `what` or else quotes the condition.
    """
    began = time.monotonic()
    try:
        async with asyncio.timeout(seconds) as timeout:
            while True:
                result, pause = true(), LOCAL_POLL_SECONDS
                if inspect.isawaitable(result):
                    result, pause = await result, POLL_SECONDS
                if result:
                    return time.monotonic() - began
                await asyncio.sleep(pause if interval is None else interval)
    except TimeoutError:
        if not timeout.expired():  # the condition's own
            raise
        raise _timed_out(true, seconds, what) from None


def eventually[T](true: Callable[[], T], *, seconds: float = 60.0, what: str = "") -> T:
    """Block until the function returns a true value, and return that value. Raises TimeoutError as `until` does."""
    deadline = time.monotonic() + seconds
    while not (result := true()):
        if time.monotonic() >= deadline:
            raise _timed_out(true, seconds, what)
        time.sleep(POLL_SECONDS)
    return result


def _timed_out(true: Callable[[], object], seconds: float, what: str) -> TimeoutError:
    return TimeoutError(f"timed out after {seconds:g} s waiting until {what or _quoted(true)}")


def _quoted(true: Callable[[], object]) -> str:
    code = getattr(true.func if isinstance(true, functools.partial) else true, "__code__", None)
    if code is None:
        return repr(true)
    line = linecache.getline(code.co_filename, code.co_firstlineno).strip()
    return f"`{line or code.co_name}` ({code.co_filename}:{code.co_firstlineno})"
