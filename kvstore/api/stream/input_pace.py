"""Bounds the time that all streams of a node together spend on their input in one event loop iteration.

Messages are dispatched on arrival until ITERATION_SECONDS are spent. After that only small ones are, briefly. Whatever
is left continues in slices, in turn by keyspace. These turns are separate from those of the node's other long work, so
that a stream never waits behind a keyspace's listings.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.limits import SLICE_SECONDS
from kvstore.base.long_work import LongWork

ITERATION_SECONDS = 2 * SLICE_SECONDS
BRIEF_SECONDS = SLICE_SECONDS / 10
PEERS = -1  # the streams of other nodes take their turn as if they were one more keyspace


class InputPace:
    __slots__ = ("_began", "_ended", "_perf", "_slices", "_spent", "_until", "_waiting", "_wants_slice", "exhausted")

    def __init__(self, perf: Callable[[], float]) -> None:
        self._slices = LongWork(perf)
        self._waiting: dict[int | str, deque[Callable[[], None]]] = {}  # by keyspace, in turn order; no queue is empty
        self._wants_slice = False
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

    def in_turn(self, keyspace: int | str, step: Callable[[], None]) -> None:
        """Call `step` once, in a later slice. It must not raise. Short steps share a slice."""
        self._waiting.setdefault(keyspace, deque()).append(step)
        self._ask_for_slice()

    def _ask_for_slice(self) -> None:
        if self._waiting and not self._wants_slice:
            self._wants_slice = True
            self._slices.turn(SYSTEM_KEYSPACE).add_done_callback(self._run_slice)

    def _run_slice(self, _: object) -> None:
        self.begin_slice()
        while self._waiting:
            keyspace = next(iter(self._waiting))
            queue = self._waiting.pop(keyspace)
            step = queue.popleft()
            if queue:
                self._waiting[keyspace] = queue
            step()
            if self.used_up():
                break
        self._wants_slice = False
        self._ask_for_slice()

    def begin_slice(self) -> None:
        self._until = self._perf() + SLICE_SECONDS

    def used_up(self) -> bool:
        """Whether the current message or slice has had its time."""
        return self._perf() > self._until

    def _renew(self) -> None:
        self.exhausted, self._spent = False, 0.0
