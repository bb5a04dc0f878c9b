"""Recognizes a call of `asyncio.wait_for`, which started a task in the workers of earlier releases on Python 3.11.

Positions count within a task, so their journals differ. A run records which kind of worker it met first, and later
workers number its calls in that way.
"""

import asyncio
import inspect
from collections.abc import Iterator
from itertools import islice
from types import FrameType
from typing import NamedTuple

PATCH = "asyncio.wait_for starts a task"
_WAIT_FOR = asyncio.wait_for.__code__
_DEPTH = 7  # frames from here to wait_for, through asyncio.timeout


class WaitFor(NamedTuple):
    frame: FrameType

    def is_calling(self) -> bool:
        return any(frame is self.frame for frame in _stack())


def setting_timer() -> WaitFor | None:
    """The call that the event loop's caller is setting a timer for, unless it waits for an existing future."""
    for frame in islice(_stack(), _DEPTH):
        if frame.f_code is _WAIT_FOR:
            return None if asyncio.isfuture(frame.f_locals[_WAIT_FOR.co_varnames[0]]) else WaitFor(frame)
        if not str(frame.f_globals.get("__name__")).startswith(("kvstore.workflows.", asyncio.timeout.__module__)):
            break
    return None


def _stack() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame is not None:
        yield frame
        frame = frame.f_back
