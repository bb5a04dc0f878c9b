"""Bounds the time that all streams of a node together spend on their input in one event loop iteration.

Messages are dispatched on arrival until ITERATION_SECONDS are spent. After that only small ones are, briefly. Whatever
is left continues in slices, in turn by keyspace. These turns are separate from those of the node's other long work, so
that a stream never waits behind a keyspace's listings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.base.limits import SLICE_SECONDS
from kvstore.base.long_work import LongWork

ITERATION_SECONDS = 2 * SLICE_SECONDS
BRIEF_SECONDS = SLICE_SECONDS / 10


class InputPace:
    __slots__ = ("_began", "_ended", "_perf", "_spent", "_until", "exhausted", "turns")

    def __init__(self, perf: Callable[[], float]) -> None:
        self.turns = LongWork(perf)
        self.exhausted = False  # until the next iteration
        self._perf = perf
        self._spent = self._began = self._ended = self._until = 0.0

    def begin_message(self) -> None:
        self._began = now = self._perf()
        if now - self._ended > SLICE_SECONDS:  # other work has run since, or none
            self._spent = 0.0
        self._until = now + (BRIEF_SECONDS if self.exhausted else SLICE_SECONDS)

    def end_message(self) -> None:
        self._ended = now = self._perf()
        self._spent += now - self._began
        if self._spent > ITERATION_SECONDS and not self.exhausted:
            self.exhausted = True
            asyncio.get_running_loop().call_soon(self._renew)

    def begin_slice(self) -> None:
        self._until = self._perf() + SLICE_SECONDS

    def used_up(self) -> bool:
        """Whether the current message or slice has had its time."""
        return self._perf() > self._until

    def _renew(self) -> None:
        self.exhausted, self._spent = False, 0.0
