"""The scheduler of a node's event loop time. Work that would delay small requests runs here, in slices.

There are five classes of work; see `LongWork`. Those with something to do get a slice in rotation, and within a class
the keyspace that has had the least time goes next. A slice lasts SLICE_SECONDS. On a busy node it is longer, since each
class earns a share of the CPU time that the loop uses between slices. Otherwise long iterations would starve it.

Invariant: at most one slice runs per event loop iteration, however much work waits.
Invariant: a small request waits for about one slice: a few iterations pass between slices, unless those are long.
Invariant: neither slices nor waits earn anything, so classes, flushes and other processes cannot lengthen a slice.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Sequence
from math import inf

from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.limits import SLICE_SECONDS
from kvstore.server.resources.fair_queue import FairQueue, Keyspace
from kvstore.server.resources.memory import BULK_RESPONSE_BYTES

SLICE_SECONDS_MAX = 10 * SLICE_SECONDS
AT_ONCE_SECONDS = 2 * SLICE_SECONDS  # for each class in one iteration, before its work has to wait for a slice
GAP_ITERATIONS = 6  # what a small request needs from arrival to response; idle ones take microseconds
MAPPED_PER_STEP = 64


type Steps[T] = Generator[bool | None, None, T]
"""A job without I/O, which yields wherever it may be paused. Yielding True ends the slice early."""


class LongWork:
    """One per node."""

    def __init__(self, perf: Callable[[], float] = time.perf_counter, cpu: Callable[[], float] | None = None) -> None:
        """`cpu` reads the CPU time of the loop's thread. Without it, all time counts."""
        self.perf = perf
        self._cpu = cpu or perf
        self.input = Calls(self, share=0)  # clients' frames, which are shed if they wait too long
        self.apply = Calls(self, share=1)  # large log entries
        self.reads = Calls(self, share=0.25)  # scans and other bulk reads
        self.jobs = Tasks(self, share=0.25)  # listings, watches, snapshots, backups and split searches
        self.background = Tasks(self, share=0, rest=4)  # scans of whole shards; a fifth of the time at most
        self.between_seconds = 0.0  # the CPU time that was used between slices while work waited
        self._classes: deque[Calls | Tasks] = deque((self.input, self.apply, self.reads, self.jobs, self.background))
        self._runs = False  # `_round` will be called
        self._ended = 0.0  # the CPU time at which the last slice did
        self._crowded = False  # other work took a slice's time between the last two slices

    async def next_step(self, keyspace: int = SYSTEM_KEYSPACE) -> None:
        """Wait until a job may run one step. The node's own jobs share the system keyspace's time."""
        await self.jobs.next_slice(keyspace)

    def slices(self, keyspace: int) -> Slices:
        return Slices(self.jobs, keyspace)

    def start(self) -> None:
        """Called by a class that has work."""
        if not self._runs:
            self._runs, self._ended = True, self._cpu()
            asyncio.get_running_loop().call_soon(self._round)

    def _round(self) -> None:
        for _ in range(len(self._classes)):
            work = self._classes[0]
            self._classes.rotate(-1)
            if work.is_due:
                loop = asyncio.get_running_loop()
                loop.call_soon(self._begin_slice, work)
                work.release()
                loop.call_soon(self._end_slice, work)
                return
        self._runs = False

    def _begin_slice(self, work: Calls | Tasks) -> None:
        between = self._cpu() - self._ended
        self._crowded = between > SLICE_SECONDS
        self.between_seconds += between
        work.begin_slice(self.perf())

    def _end_slice(self, work: Calls | Tasks) -> None:
        self._ended = self._cpu()
        work.end_slice(self.perf())
        self._gap(0 if self._crowded else GAP_ITERATIONS)

    def _gap(self, iterations: int) -> None:
        if iterations and self._cpu() - self._ended < SLICE_SECONDS:
            asyncio.get_running_loop().call_soon(self._gap, iterations - 1)
        else:
            self._round()


class _WorkClass[T](ABC):
    def __init__(self, scheduler: LongWork, *, share: float) -> None:
        self.scheduler = scheduler
        self.until = 0.0  # the end of the current slice
        self._share = share
        self._waiting: FairQueue[T] = FairQueue()
        self._paid = 0.0  # the `between_seconds` up to which it has had its share
        self._began: float | None = None  # set during a slice

    @property
    def is_due(self) -> bool:
        return bool(self._waiting)

    @abstractmethod
    def release(self) -> None:
        """Make waiting work run in the next iteration."""

    def begin_slice(self, now: float) -> None:
        between = self.scheduler.between_seconds
        earned = self._share * (between - self._paid)
        self._began, self._paid = now, between
        self.until = now + min(max(SLICE_SECONDS, earned), SLICE_SECONDS_MAX)

    def end_slice(self, now: float) -> None:
        self._began = None

    def _add(self, keyspace: Keyspace, item: T, *, first: bool = False) -> None:
        if not self._waiting:
            self._paid = self.scheduler.between_seconds
        self._waiting.add(keyspace, item, first=first)
        self.scheduler.start()


class Calls(_WorkClass[Callable[[], None]]):
    """Work without a task. Its owner may run steps at once while `is_free`, and reports their time with `spend`."""

    def __init__(self, scheduler: LongWork, *, share: float) -> None:
        super().__init__(scheduler, share=share)
        self.exhausted = False  # AT_ONCE_SECONDS are spent, until the next iteration
        self._spent = self._spent_at = 0.0

    @property
    def is_free(self) -> bool:
        return not (self.exhausted or self._waiting) and self._began is None

    def begin(self, seconds: float = SLICE_SECONDS) -> float:
        """Begin a step outside a slice, which can ask `used_up`. Returns the time."""
        now = self.scheduler.perf()
        self.until = now + seconds
        return now

    def used_up(self) -> bool:
        return self.scheduler.perf() > self.until

    def spend(self, began: float) -> None:
        now = self.scheduler.perf()
        if began - self._spent_at > SLICE_SECONDS:  # other work has run since, or none
            self._spent = 0.0
        self._spent, self._spent_at = self._spent + now - began, now
        if self._spent > AT_ONCE_SECONDS and not self.exhausted:
            self.exhausted = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self.exhausted, self._spent = False, 0.0

    def call(self, keyspace: Keyspace, step: Callable[[], None], *, first: bool = False) -> None:
        """Call `step` once, in a slice. Short steps share one. `first` puts it before its keyspace's other steps."""
        self._add(keyspace, step, first=first)

    def release(self) -> None:
        asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        perf, waiting = self.scheduler.perf, self._waiting
        now = perf()
        while waiting:
            step, began = waiting.pop(), now
            try:
                step()
            finally:
                now = perf()
                waiting.charge(now - began)
            if now > self.until:
                return


class Tasks(_WorkClass[asyncio.Future[None]]):
    """Work that awaits its slices. After each, the class rests for `rest` times as long."""

    def __init__(self, scheduler: LongWork, *, share: float, rest: float = 0) -> None:
        super().__init__(scheduler, share=share)
        self._rest = rest
        self._resting = False

    @property
    def is_due(self) -> bool:
        return super().is_due and not self._resting

    def next_slice(self, keyspace: int = SYSTEM_KEYSPACE) -> asyncio.Future[None]:
        """Completes at the start of the caller's slice. Cancelling it gives up the slice."""
        waiter = asyncio.get_running_loop().create_future()
        self._add(keyspace, waiter)
        return waiter

    def release(self) -> None:
        while (waiter := self._waiting.pop()).done() and self._waiting:
            self._waiting.charge(0)
        if not waiter.done():
            waiter.set_result(None)

    def end_slice(self, now: float) -> None:
        assert self._began is not None
        seconds = now - self._began
        super().end_slice(now)
        self._waiting.charge(seconds)
        if self._rest:
            self._resting = True
            asyncio.get_running_loop().call_later(self._rest * seconds, self._end_rest)

    def _end_rest(self) -> None:
        self._resting = False
        if self._waiting:
            self.scheduler.start()


class Slices:
    """Divides one job into slices. The first starts at once, so a short job never waits."""

    __slots__ = ("_keyspace", "_until", "_work")

    def __init__(self, work: Tasks, keyspace: int) -> None:
        self._work = work
        self._keyspace = keyspace
        self._until = work.scheduler.perf() + SLICE_SECONDS

    def holding(self, size: int) -> Slices:
        """For a job on data that no pool is charged for. With much of it, the job never waits, or such jobs would pile
        up. A write's results are such data: converting them takes about as long as applying the write did."""
        if size > BULK_RESPONSE_BYTES:
            self._until = inf
        return self

    @property
    def used_up(self) -> bool:
        return self._work.scheduler.perf() > self._until

    async def pause(self) -> None:
        """Wait for the next slice if this one is used up. Call between small pieces of work."""
        if self.used_up:
            await self.next()

    async def next(self) -> None:
        """Wait for a new slice."""
        await self._work.next_slice(self._keyspace)
        self._until = self._work.until

    async def run[T](self, steps: Steps[T]) -> T:
        while True:
            try:
                ended = next(steps)
            except StopIteration as stop:
                result: T = stop.value
                return result
            if ended or self.used_up:
                await self.next()

    async def map[T, R](self, convert: Callable[[T], R], items: Sequence[T]) -> list[R]:
        """For conversions that take microseconds each."""
        converted = list(map(convert, items[:MAPPED_PER_STEP]))
        for first in range(MAPPED_PER_STEP, len(items), MAPPED_PER_STEP):
            await self.pause()
            converted += map(convert, items[first : first + MAPPED_PER_STEP])
        return converted


def finish[T](steps: Steps[T]) -> T:
    """Run the rest of a job without pausing."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: T = stop.value
        return result
