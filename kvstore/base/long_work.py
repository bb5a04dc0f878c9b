"""Paces long jobs, such as listings, history replays and snapshots, so that requests run between their steps.

Invariant: all jobs on a node together run one step per event loop iteration, however many jobs there are.
Invariant: a small request waits for about one step: a few iterations pass between steps, unless those are long.
Invariant: keyspaces take turns, so the number of one keyspace's jobs does not slow those of another.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from math import inf
from typing import TypeVar

from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.limits import SLICE_SECONDS
from kvstore.base.memory import BULK_RESPONSE_BYTES

GAP_ITERATIONS = 6  # what a small request needs from arrival to response; idle ones take microseconds
MAPPED_PER_STEP = 64

_T = TypeVar("_T")
_R = TypeVar("_R")

Steps = Generator[bool | None, None, _T]
"""A job without I/O, which yields wherever it may be paused. Yielding True ends the slice early."""


class LongWork:
    """One per node. Within a keyspace, jobs run first in, first out."""

    def __init__(self, perf: Callable[[], float] = time.perf_counter) -> None:
        self.perf = perf
        self._waiting: dict[int, deque[asyncio.Future[None]]] = {}  # by keyspace, in turn order; no queue is empty
        self._runs = False  # `_round` will be called
        self._ended = inf  # when the last step did
        self._crowded = False  # other work took a slice's time between the last two steps

    async def next_step(self, keyspace: int = SYSTEM_KEYSPACE) -> None:
        """Wait until the caller may run one step. The node's own jobs share the system keyspace's turn."""
        await self.turn(keyspace)

    def turn(self, keyspace: int) -> asyncio.Future[None]:
        """Like `next_step`, for a job without a task. Cancelling the future gives up the turn."""
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiting.setdefault(keyspace, deque()).append(waiter)
        if not self._runs:
            self._runs = True
            loop.call_soon(self._round)
        return waiter

    def slices(self, keyspace: int) -> Slices:
        return Slices(self, keyspace)

    def _round(self) -> None:
        while self._waiting:
            keyspace = next(iter(self._waiting))
            queue = self._waiting.pop(keyspace)
            waiter = queue.popleft()
            if queue:
                self._waiting[keyspace] = queue
            if not waiter.done():  # skip cancelled waiters
                waiter.get_loop().call_soon(self._before_step)
                waiter.set_result(None)
                waiter.get_loop().call_soon(self._after_step)
                return
        self._runs = False
        self._ended = inf

    def _before_step(self) -> None:
        self._crowded = self.perf() - self._ended > SLICE_SECONDS

    def _after_step(self) -> None:
        self._ended = self.perf()
        self._gap(0 if self._crowded else GAP_ITERATIONS)

    def _gap(self, iterations: int) -> None:
        if iterations and self.perf() - self._ended < SLICE_SECONDS:
            asyncio.get_running_loop().call_soon(self._gap, iterations - 1)
        else:
            self._round()


class Slices:
    """Divides one job into steps of about SLICE_SECONDS. The first starts at once, so a short job never waits."""

    __slots__ = ("_keyspace", "_until", "_work")

    def __init__(self, work: LongWork, keyspace: int) -> None:
        self._work = work
        self._keyspace = keyspace
        self._until = work.perf() + SLICE_SECONDS

    def holding(self, size: int) -> Slices:
        """For a job on data that no pool is charged for. With much of it, the job never waits, or such jobs would pile
        up. A write's results are such data: converting them takes about as long as applying the write did."""
        if size > BULK_RESPONSE_BYTES:
            self._until = inf
        return self

    @property
    def used_up(self) -> bool:
        return self._work.perf() > self._until

    async def pause(self) -> None:
        """Wait for the next slice if this one is used up. Call between small pieces of work."""
        if self.used_up:
            await self.next()

    async def next(self) -> None:
        """Wait for a new slice."""
        await self._work.next_step(self._keyspace)
        self._until = self._work.perf() + SLICE_SECONDS

    async def run(self, steps: Steps[_T]) -> _T:
        while True:
            try:
                ended = next(steps)
            except StopIteration as stop:
                result: _T = stop.value
                return result
            if ended or self.used_up:
                await self.next()

    async def map(self, convert: Callable[[_T], _R], items: Sequence[_T]) -> list[_R]:
        """For conversions that take microseconds each."""
        converted = list(map(convert, items[:MAPPED_PER_STEP]))
        for first in range(MAPPED_PER_STEP, len(items), MAPPED_PER_STEP):
            await self.pause()
            converted += map(convert, items[first : first + MAPPED_PER_STEP])
        return converted


def finish(steps: Steps[_T]) -> _T:
    """Run the rest of a job without pausing."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: _T = stop.value
        return result
