"""`asyncio.wait_for` as it was on Python 3.11, for the journals that earlier releases wrote there.

It started a task. Positions count within a task, and a task unwinds on its own when it is cancelled, so the same code
has another journal. Frozen: the order of the calls to the event loop below is part of those journals.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from types import FrameType
from typing import Any, NamedTuple

PATCH = "asyncio.wait_for starts a task"
"""Records whether the first worker that passed a coroutine to it gave that a branch of its own."""
_WAIT_FOR = asyncio.wait_for.__code__
_WORK, _SECONDS = _WAIT_FOR.co_varnames[:2]
_ENTER_TIMEOUT = asyncio.Timeout.__aenter__.__code__

type Start = Callable[[Awaitable[Any]], asyncio.Future[Any]]


class WaitFor(NamedTuple):
    """A call that is about to await its argument."""

    frame: FrameType

    @property
    def has_future(self) -> bool:
        return asyncio.isfuture(self.frame.f_locals[_WORK])

    def is_calling(self) -> bool:
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame is not self.frame:
            frame = frame.f_back
        return frame is not None

    def use_task(self, start: Start) -> None:
        """Replace the argument. The call's own timer must then never fire."""
        names = self.frame.f_locals
        names[_WORK] = _in_task(names[_WORK], names[_SECONDS], start)


def setting_timer() -> WaitFor | None:
    """The call for which `call_at`, which calls this, is setting a timer."""
    entering = sys._getframe(3)  # above call_at and Timeout.reschedule
    frame = entering.f_back if entering.f_code is _ENTER_TIMEOUT else None
    return WaitFor(frame) if frame is not None and frame.f_code is _WAIT_FOR else None


async def _in_task(work: Awaitable[Any], seconds: float, start: Start) -> Any:
    loop = asyncio.get_running_loop()
    alarm = _Alarm()
    timer = loop.call_later(seconds, alarm.ring, None)
    (task := start(work)).add_done_callback(alarm.ring)

    async def stop() -> None:
        task.remove_done_callback(alarm.ring)
        task.add_done_callback((ended := _Alarm()).ring)
        task.cancel()
        await ended.rung

    try:
        await alarm.rung
    except asyncio.CancelledError:
        if not task.done():
            await stop()
            raise
    else:
        if not task.done():
            await stop()
            if task.cancelled():
                raise TimeoutError
    finally:
        timer.cancel()
    return task.result()


class _Alarm:
    def __init__(self) -> None:
        self.rung: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def ring(self, _: object) -> None:
        if not self.rung.done():
            self.rung.set_result(None)
