"""The clocks and the event loop of a measured process. They run in real time until `freeze`.

Invariant: once frozen, time stands still. No timer fires, except those that are only a short pause within some work.
Invariant: once frozen, such pauses and the callbacks of other threads wait for the process's next turn. The loop thus
           sees events in the same order, however fast a thread or the disk is.
"""

import asyncio
import signal
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

import uvloop

PAUSE_SECONDS_MAX = 0.002  # a flush pauses for 1 ms; the shortest timeout, for a late proposal, is 5 ms
NEVER_SECONDS = 1e6
EPOCH_NS = 1_700_000_000 * 10**9  # of the wall clock
_CLOCKS = ("monotonic", "perf_counter", "clock_gettime", "thread_time", "process_time")

_real_ns = time.monotonic_ns
_frozen_ns = 0


def install() -> None:
    """Make all clocks one, so that none is rounded differently. Call it before kvstore takes references to them."""

    def replace(name: str, origin_ns: int) -> None:
        setattr(time, f"{name}_ns", lambda *_: origin_ns + (_frozen_ns or _real_ns()))
        setattr(time, name, lambda *_: (origin_ns + (_frozen_ns or _real_ns())) / 10**9)

    for name in _CLOCKS:
        replace(name, 0)
    replace("time", EPOCH_NS)
    uvloop.new_event_loop = Loop


def next_second() -> int:
    """An instant for `freeze` that is later than every reading so far, and exact as a float."""
    return _real_ns() // 10**9 + 1


def freeze(second: int) -> None:
    global _frozen_ns
    _frozen_ns = second * 10**9
    signal.setitimer(signal.ITIMER_VIRTUAL, 0)  # the node's guard against endless loops needs a timer to renew it


class Loop(uvloop.Loop):
    def __init__(self) -> None:
        super().__init__()
        self.postponed: deque[Callable[[], object]] = deque()

    def begin_turn(self) -> None:
        for _ in range(len(self.postponed)):
            self.postponed.popleft()()

    def time(self) -> float:
        return time.monotonic()

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """`call_at` and `asyncio.sleep` also come here."""
        if not _frozen_ns:
            return super().call_later(delay, lambda: _frozen_ns or callback(*arguments), context=context)
        timer = super().call_later(NEVER_SECONDS, callback, *arguments, context=context)

        def end_pause() -> None:
            if not timer.cancelled():
                timer.cancel()
                callback(*arguments)

        if delay <= PAUSE_SECONDS_MAX:
            self.postponed.append(partial(self.call_soon, end_pause, context=context))
        return timer

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *arguments: Any, context: Context | None = None
    ) -> None:
        if _frozen_ns:
            self.postponed.append(partial(self.call_soon, callback, *arguments, context=context))
        else:
            super().call_soon_threadsafe(callback, *arguments, context=context)
