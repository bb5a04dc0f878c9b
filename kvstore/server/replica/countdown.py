"""Counts down a shard's timers on this node's monotonic clock. Read state/timers.py first.

Every replica counts from the moment it applies a timer's entry, so a new leader simply continues. It holds only the
timers that are due next (timer_queue.py). It loads the others in steps when their time approaches, and derives their
deadlines from timelines: its own, or the checkpoints if it did not see them start, as after a restart.
What it loads or applies after an outage counts from when its log had it, if that is known (`GroupLog.known_at`).
After a reboot it is not. The first leader then counts the downtime by the store's time, and its checkpoint tells the
other replicas. Leases get that time back instead.

Invariant: a deadline is at least the timer's duration after a leader created its entry, whatever the wall clocks do.
           Only `count_downtime` relies on them, so that a wrong one takes at most DOWNTIME_MS_MAX from a TTL.
"""

from collections.abc import Callable

from kvstore.base.clock import Clock
from kvstore.base.errors import DamagedRecord
from kvstore.server.replica.seen_starts import SeenStarts
from kvstore.server.replica.timer_queue import Running, TimerPool, TimerQueue
from kvstore.server.state import timeline
from kvstore.server.state.timeline import Timeline
from kvstore.server.state.timers import Timer, Timers
from kvstore.storage.protocol import Record

LOAD_STEP = 240  # no more than one Expire step can take
DAMAGED_RETRY_MS = 60_000
RELOAD_GAIN_MS = 400  # loading again is worthwhile once a checkpoint shows that deadlines are this late
CHECKPOINT_MS_MIN = 1_000
CHECKPOINT_MS_MAX = 60_000
DOWNTIME_MS_MAX = 86_400_000  # a clock that is years ahead at boot does no more than a day's outage
DOWNTIME_SLACK_MS = 500  # is not counted, since a timestamp may trail the clocks, and they differ a little


def checkpoint_interval(age_ms: int) -> int:
    """A tenth of the youngest timer's age, so that a shard with only old timers can hibernate."""
    return max(CHECKPOINT_MS_MIN, min(CHECKPOINT_MS_MAX, age_ms // 10))


class Countdown:
    __slots__ = (
        "_clock", "_measured_at", "_outdated", "_pool", "_seen", "_starts", "_timers", "has_backlog", "lacks_downtime",
        "queue",
    )  # fmt: skip

    def __init__(self, timers: Timers, clock: Clock, pool: TimerPool, known_at: int | None = None) -> None:
        """`known_at`: a past time at which this state of the timers existed already."""
        self._timers = timers
        self._clock = clock
        self._pool = pool
        self.queue = TimerQueue(pool, unread=bool(timers.elapsed))
        self._starts = timeline.shifted(timers.elapsed, self._now() if known_at is None else known_at)
        self._seen = SeenStarts()
        self._outdated = False  # `_starts` gives notably earlier deadlines than the queue has
        self._measured_at: int | None = None  # the last checkpoint; None = one is wanted now
        self.has_backlog = False  # time has passed in which no key could expire, and this replica has not led since
        self.lacks_downtime = False  # the replica was down for an unknown time, which no leader has counted since
        timers.remaining = self._remaining  # reads of the remaining time see the latest count

    @property
    def plane(self) -> bytes:
        return self._timers.plane

    def _now(self) -> int:
        """Rounded up, as a start time must be."""
        return self._clock.boot_ms() + 1

    def follow(self, known_at: int | None = None) -> None:
        """Take over what the entry just applied did to the timers. `known_at`: a past time at which it existed."""
        timers, queue, now = self._timers, self.queue, self._now()
        start = now if known_at is None else known_at
        first = 0
        for key, timer in timers.changed:
            if timer is None:
                queue.remove(key)
            else:
                first = first or timer.serial
                queue.set(
                    (start + timer.duration_ms, key, timer.serial), now, restarted=timer.serial in timers.restarted
                )
        if first:
            self._seen = self._seen.extended(first, timers.serial, start)
            self._starts = timeline.extended(self._starts, first, timers.serial, start)
        if timers.measured:
            self._learn(timeline.shifted(timers.elapsed, start), now)
        timers.begin_entry()

    def _learn(self, measured: Timeline, now: int) -> None:
        best = timeline.tightest(self._starts, measured) if measured else ()
        for span in best:
            old = timeline.span_of(self._starts, span.first)
            self._outdated |= old is not None and timeline.excess(old, span) > RELOAD_GAIN_MS
        self._starts = timeline.thinned(best, now)
        if not best:
            self._seen = SeenStarts()

    # -- reboots

    def count_downtime(self, stamp: int) -> None:
        """Count what the store's time, which is `stamp` or later, shows beyond the timers' recorded ages."""
        timers, now = self._timers, self._now()
        last = max(timers.stamp, timers.serial // timeline.SERIALS_PER_MS)
        elapsed = timers.elapsed_at(min(stamp, last + DOWNTIME_MS_MAX))
        self._learn(timeline.shifted(elapsed, now + DOWNTIME_SLACK_MS), now)
        self._end_downtime()

    def follow_leader(self, known_at: int | None) -> None:
        """`follow`, for a new entry of the current leader, which has counted any downtime."""
        is_settled = self._timers.measured or not self._starts
        self.follow(known_at)
        if is_settled:
            self._end_downtime()

    def _end_downtime(self) -> None:
        self.lacks_downtime = self._outdated = False
        self.queue.read_again(at_once=True)

    # -- loading

    @property
    def loading(self) -> bool:
        return self.queue.has_unread

    def refresh(self) -> None:
        """Load again if that would correct deadlines. Only a leader needs to."""
        if self._outdated:
            self._outdated = False
            self.queue.read_again()

    def load_step(self, start: bytes, end: bytes, *, keep_due: bool = False) -> int:
        """Load some timers of the shard's current range if any are wanted, and return the effort in records.

        For `keep_due`, see `TimerQueue.unpack`. Raises DamagedRecord, and postpones what it could not read.
        """
        now = self._now()
        if looked_up := self.queue.unpack(now, LOAD_STEP, self._is_stored, keep_due=keep_due):
            return looked_up
        if (bounds := self.queue.to_read(now)) is None:
            return 0
        low, high = bounds[0], min(end, bounds[1] or end)
        try:
            found, stop = self._timers.page(min(high, max(start, low)), high, LOAD_STEP)
        except DamagedRecord as error:
            self.queue.on_damage(low, error.data_key, now + DAMAGED_RETRY_MS)
            raise
        stop = stop if stop is not None and stop < high else None
        self.queue.on_read(low, stop, self._running(found, now), now, keep_due=keep_due)
        return LOAD_STEP if stop is not None else len(found) + 1

    def _is_stored(self, running: Running) -> bool:
        timer = self._timers.get(running[1])
        return timer is not None and timer.serial == running[2]

    def _running(self, timers: list[tuple[bytes, Timer]], now: int) -> list[Running]:
        keys, serials = [key for key, _ in timers], [timer.serial for _, timer in timers]
        starts = self._seen.tighten(keys, serials, timeline.lowered(self._starts, serials, [now] * len(timers)))
        return [(at + timer.duration_ms, key, timer.serial) for at, (key, timer) in zip(starts, timers, strict=True)]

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
        return self._timers.serial, timeline.shifted(self._starts, -now) if self.queue else ()

    # -- reads

    def _remaining(self, key: bytes, timer: Timer) -> int:
        now, known = self._now(), self.queue.get(key)
        if known is None:
            return max(1, self._running([(key, timer)], now)[0][0] - now)
        return max(1, min(timer.deadline(self._starts, now), known[0]) - now)

    def reader(self) -> Callable[[Record], int]:
        """A function from a stored timer to the milliseconds that it has left as of this call. For any thread."""
        starts, now = self._starts, self._now()
        return lambda record: max(1, Timer.decode(record).deadline(starts, now) - now)

    # -- splits and merges

    def split(self, key: bytes, timers: Timers) -> Countdown:
        """Return the countdown of the child that begins at `key`."""
        child = Countdown(timers, self._clock, self._pool)
        child.queue = self.queue.split(key)
        child._starts, child._seen, child._outdated = self._starts, self._seen, self._outdated
        child.has_backlog, child.lacks_downtime = self.has_backlog, self.lacks_downtime
        return child

    def absorb(self, key: bytes, source: Countdown) -> None:
        """Continue the timers of the merge source, which began at `key`."""
        self.queue.absorb(key, source.queue)
        self._starts = timeline.loosest(self._starts, source._starts)
        self._seen = self._seen.joined(key, source._seen)
        self._outdated |= source._outdated
