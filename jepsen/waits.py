"""Finds where a task waits, for the report of a program or a test that hangs."""

import asyncio
from collections.abc import Iterator
from types import FrameType
from typing import Any


def waiting_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """From the outermost call inwards. `Task.get_stack` has only the first of them."""
    work: Any = task.get_coro()
    while (frame := getattr(work, "cr_frame", None)) is not None:
        yield frame
        work = work.cr_await
