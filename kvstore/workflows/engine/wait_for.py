"""Recognizes a call of `asyncio.wait_for`, which starts a task on Python 3.11 and none on later versions.

Positions count within a task, so the two give a run different journals. A run records which kind it met first,
and a worker of the other kind numbers its calls in the recorded way.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from itertools import islice
from types import FrameType
from typing import NamedTuple

PATCH = "asyncio.wait_for starts a task"
_DEPTH = 7  # frames from here to wait_for, through asyncio.timeout


class WaitFor(NamedTuple):
    frame: FrameType
    starts_task: bool

    def is_calling(self) -> bool:
        return any(frame is self.frame for frame in _stack())


def setting_timer() -> WaitFor | None:
    """The call that the event loop's caller is setting a timer for, unless it waits for an existing future."""
    codes = [getattr(module.wait_for, "__code__", None) for module in (asyncio, asyncio.tasks)]
    through_timeout = False
    for frame in islice(_stack(), _DEPTH):
        if frame.f_code in codes:
            if asyncio.isfuture(frame.f_locals.get(frame.f_code.co_varnames[0])):
                return None
            return WaitFor(frame, starts_task=not through_timeout)
        if frame.f_globals.get("__name__") == asyncio.timeout.__module__:
            through_timeout = True
        elif not str(frame.f_globals.get("__name__")).startswith("kvstore.workflows."):
            break
    return None


def _stack() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame is not None:
        yield frame
        frame = frame.f_back
