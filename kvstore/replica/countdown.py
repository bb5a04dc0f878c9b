"""Counts down a shard's timers on this node's monotonic clock. Read state/timers.py first.

Every replica counts from the moment it applies a timer's entry, so a new leader simply continues. A replica that did
not see that moment, as after a restart, loads the timers in steps and derives their deadlines from checkpoints.

Invariant: a deadline is at least the timer's duration after its entry was committed. The wall clock is never read.
Invariant: the queue holds only stored timers, and all of them unless `loading`.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.base.clock import Clock
from kvstore.replica.timer_queue import TimerQueue
from kvstore.state import timeline
from kvstore.state.timeline import Timeline
from kvstore.state.timers import Timer, Timers
from kvstore.storage.protocol import Record

LOAD_STEP = 512
RELOAD_GAIN_MS = 400  # loading again is worthwhile once a checkpoint shows that deadlines are this late
CHECKPOINT_MS_MIN = 1_000
CHECKPOINT_MS_MAX = 60_000


def checkpoint_interval(age_ms: int) -> int:
    """A tenth of the youngest timer's age, so that a shard with only old timers can hibernate."""
    return max(CHECKPOINT_MS_MIN, min(CHECKPOINT_MS_MAX, age_ms // 10))


class Countdown:
    __slots__ = ("_clock", "_cursor", "_measured_at", "_outdated", "_starts", "_timers", "queue")

    def __init__(self, timers: Timers, clock: Clock) -> None:
        self._timers = timers
        self._clock = clock
        self.queue = TimerQueue()
        self._starts = timeline.shifted(timers.elapsed, self._now())
        self._cursor = b"" if timers.elapsed else None  # the next key to load
        self._outdated = False  # `_starts` gives notably earlier deadlines than the queue has
        self._measured_at: int | None = None  # the last checkpoint; None = one is wanted now
        self.serve_reads()

    @property
    def plane(self) -> bytes:
        return self._timers.plane

    def serve_reads(self) -> None:
        """Make this the count that reads of the remaining time see."""
        self._timers.remaining = self._remaining

    def _now(self) -> int:
        """Rounded up, as a start time must be."""
        return self._clock.boot_ms() + 1

    def follow(self) -> None:
        """Take over what the entry just applied did to the timers."""
        timers, queue, now = self._timers, self.queue, self._now()
        first = 0
        for key, timer in timers.changed:
            if timer is None:
                queue.remove(key)
            else:
                first = first or timer.serial
                queue.set((now + timer.duration_ms, key, timer.serial))
        if first:
            self._starts = timeline.extended(self._starts, first, timers.serial, now)
        if timers.measured:
            self._learn(timeline.shifted(timers.elapsed, now), now)
        timers.begin_entry()

    def _learn(self, measured: Timeline, now: int) -> None:
        best = timeline.tightest(self._starts, measured) if measured else ()
        for span in best:
            old = timeline.span_of(self._starts, span.first)
            self._outdated |= old is not None and timeline.excess(old, span) > RELOAD_GAIN_MS
        self._starts = timeline.thinned(best, now)

    # -- loading

    @property
    def loading(self) -> bool:
        return self._cursor is not None

    def refresh(self) -> None:
        """Load again if that would correct deadlines. Only a leader needs to."""
        if self._outdated and self._cursor is None:
            self._outdated, self._cursor = False, b""

    def load_step(self, start: bytes, end: bytes) -> int:
        """Load some timers of the shard's current range, and return the effort in records. Raises DamagedRecord."""
        assert self._cursor is not None
        found, self._cursor = self._timers.page(min(end, max(start, self._cursor)), end, LOAD_STEP)
        now = self._now()
        for key, timer in found:
            deadline, known = timer.deadline(self._starts, now), self.queue.get(key)
            if known is None or deadline < known[0]:
                self.queue.set((deadline, key, timer.serial))
        return LOAD_STEP if self.loading else len(found)

    # -- checkpoints

    def checkpoint_at(self) -> int | None:
        """When the next checkpoint is due."""
        if not self._starts:
            return None
        if self._measured_at is None:
            return 0
        age = self._measured_at - max([span.latest for span in self._starts])
        return self._measured_at + checkpoint_interval(age)

    def want_checkpoint(self) -> None:
        self._measured_at = None

    def measure(self) -> tuple[int, Timeline]:
        """The arguments of `Timers.checkpoint`. An empty timeline says that no timer is left."""
        self._measured_at = now = self._clock.boot_ms()
        return self._timers.serial, timeline.shifted(self._starts, -now) if self.loading or self.queue else ()

    # -- reads

    def _remaining(self, key: bytes, timer: Timer) -> int:
        now, known = self._now(), self.queue.get(key)
        deadline = timer.deadline(self._starts, now)
        return max(1, (deadline if known is None else min(deadline, known[0])) - now)

    def reader(self) -> Callable[[Record], int]:
        """A function from a stored timer to the milliseconds that it has left as of this call. For any thread."""
        starts, now = self._starts, self._now()
        return lambda record: max(1, Timer.decode(record).deadline(starts, now) - now)

    # -- splits and merges

    def split(self, key: bytes, timers: Timers) -> Countdown:
        """Return the countdown of the child that begins at `key`."""
        child = Countdown(timers, self._clock)
        child.queue = self.queue.split(key)
        child._starts, child._cursor, child._outdated = self._starts, self._cursor, self._outdated
        return child

    def absorb(self, key: bytes, source: Countdown) -> None:
        """Continue the timers of the merge source, which began at `key`."""
        self.queue.absorb(key, source.queue)
        self._starts = timeline.loosest(self._starts, source._starts)
        self._cursor = min([one for one in (self._cursor, source._cursor) if one is not None], default=None)
        self._outdated |= source._outdated
