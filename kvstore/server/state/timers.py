"""The replicated part of a shard's timers: a record for each in a plane, and a checkpoint of how long they have run.

Nothing here reads a clock or knows what expiry does. Each replica counts the time itself (replica/countdown.py).

Invariant: a key's serial number rises whenever its timer starts, through splits and merges too. It therefore identifies
           the timer that the leader saw run out.
Invariant: `elapsed` covers every stored timer. While it is empty, writes need not look at the plane.
Invariant: by the store's time, a timer that is older than `stamp` had the age in `elapsed` by then. The serial number
           dates any other. That time is used only where no replica has counted: in a passive shard, and over a reboot.
"""

import struct
from collections.abc import Callable

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.server.state.data import ShardData
from kvstore.server.state.timeline import SERIALS_PER_MS, Span, Timeline, after, before, loosest, shifted, span_of
from kvstore.storage.planes import TIMERS
from kvstore.storage.protocol import Held, Record

_RECORD = struct.Struct(">QQ")


class Timer(msgspec.Struct, frozen=True, gc=False):
    serial: int
    duration_ms: int

    @classmethod
    def decode(cls, record: Record) -> Timer:
        """Raises DamagedRecord."""
        if len(record.value) != _RECORD.size:
            raise DamagedRecord(f"a timer record has {len(record.value)} bytes instead of {_RECORD.size}")
        return cls(*_RECORD.unpack(record.value))

    def encode(self) -> Record:
        return Record(_RECORD.pack(self.serial, self.duration_ms), 1, 1, 1)

    def deadline(self, timeline: Timeline, now: int) -> int:
        span = span_of(timeline, self.serial)
        return (now if span is None else min(now, span.start(self.serial))) + self.duration_ms


class TimersMeta(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    serial: int  # the last one issued
    elapsed: Timeline  # start times, where 0 is any moment at which this state is known


class Timers:
    """The timers of one plane. All keys are full keys, without the plane's byte."""

    __slots__ = (
        "_before", "_store", "_undo", "changed", "elapsed", "measured", "plane", "remaining", "restarted", "serial",
        "stamp",
    )  # fmt: skip

    def __init__(self, store: ShardData, plane: bytes, meta: TimersMeta | None) -> None:
        self._store = store
        self.plane = plane
        self.serial, self.elapsed = self._before = (0, ()) if meta is None else (meta.serial, meta.elapsed)
        self.stamp = 0  # of the keys' timers only. The shard stores it, and its executor rolls it back
        self._undo: list[tuple[bytes, Held]] = []
        self.changed: list[tuple[bytes, Timer | None]] = []  # by the last entry, in order; None = cancelled
        self.restarted: set[int] = set()  # the serial numbers among them that replaced a key's TTL
        self.measured = False  # the last entry had a checkpoint
        self.remaining: Callable[[bytes, Timer], int] = lambda key, timer: timer.duration_ms
        """Milliseconds left, for reads only. The replica replaces this upper bound with its own count."""

    @property
    def meta(self) -> TimersMeta | None:
        return TimersMeta(self.serial, self.elapsed) if self.serial else None

    def use(self, store: ShardData) -> None:
        self._store = store

    def begin_entry(self) -> None:
        self._before = (self.serial, self.elapsed)
        self.measured = False
        self.changed.clear()
        self.restarted.clear()
        self._undo.clear()

    def roll_back(self) -> None:
        for key, held in reversed(self._undo):
            self._store.undo(key, held)
        self.serial, self.elapsed = self._before
        self.begin_entry()

    def get(self, key: bytes) -> Timer | None:
        record = self._store.get(self.plane + key) if self.elapsed else None
        return None if record is None else Timer.decode(record)

    def left_ms(self, key: bytes) -> int:
        """At least 1 if the key has a timer, and otherwise 0."""
        timer = self.get(key)
        return 0 if timer is None else self.remaining(key, timer)

    def page(self, start: bytes, end: bytes, limit: int) -> tuple[list[tuple[bytes, Timer]], bytes | None]:
        """Some timers of [start, end), and the next start if more may follow."""
        pairs, last = self._store.page(self.plane + start, self.plane + end, limit=limit, bytes_max=limit * 1_024)
        return [(key[1:], Timer.decode(record)) for key, record in pairs], None if last is None else last[1:] + b"\0"

    def next_serial(self) -> int:
        """Issue a serial number without starting a timer."""
        self.serial += 1
        return self.serial

    def start(self, key: bytes, duration_ms: int, stamp: int) -> None:
        """Start or restart a key's timer."""
        self.serial = serial = max(self.serial + 1, stamp * SERIALS_PER_MS)
        first, elapsed = serial, self.elapsed
        if elapsed and elapsed[-1].start(elapsed[-1].first) >= 0:  # not measured yet either
            first, elapsed = elapsed[-1].first, elapsed[:-1]
        self.elapsed = (*elapsed, Span(first, serial, -(first // SERIALS_PER_MS), 0))
        stored = self.plane + key
        if self.plane == TIMERS and self._is_stored(stored):  # a replica knows every lease's timer without looking
            self.restarted.add(serial)
        self._undo.append((stored, self._store.put(stored, Record(_RECORD.pack(serial, duration_ms), 1, 1, 1))))
        self.changed.append((key, Timer(serial, duration_ms)))

    def _is_stored(self, stored: bytes) -> bool:
        try:
            return self._store.exists(stored)
        except DamagedRecord:  # the answer is only for counting, so it must not fail a write
            return True

    def cancel(self, key: bytes, serial: int | None = None) -> bool:
        """Remove the key's timer, unless it has another serial number. Return whether one was removed."""
        stored = self.plane + key
        record = self._store.get(stored)
        if record is None or (serial is not None and Timer.decode(record).serial != serial):
            return False
        self._undo.append((stored, self._store.delete(stored)))
        self.changed.append((key, None))
        return True

    def checkpoint(self, upto: int, elapsed: Timeline) -> None:
        """Record a measurement of the timers up to a serial number. Timers started since then are unaffected."""
        assert (elapsed[-1].last if elapsed else 0) <= upto <= self.serial
        self.elapsed = elapsed + after(self.elapsed, upto)
        self.measured = True

    def set_age(self, age_ms: int) -> None:
        """Record that every timer has run for this long. Only for a passive shard, whose replicas are not counting."""
        if self.elapsed:
            self.elapsed = (Span(0, self.serial, 0, -age_ms),)

    def elapsed_at(self, stamp: int) -> Timeline:
        """The start times by the store's time, where 0 is that timestamp."""
        measured = max([one.last for one in self.elapsed if one.latest < 0], default=0)  # may run ahead of `stamp`
        first = max(measured + 1, self.stamp * SERIALS_PER_MS)
        newer = [Span(one.first, one.last, -stamp, 0) for one in after(self.elapsed, first - 1)]
        return (*shifted(before(self.elapsed, first), min(0, self.stamp - stamp)), *newer)

    def age_until(self, stamp: int) -> None:
        """Count the store's time up to that timestamp. Only for a passive shard, like `set_age`."""
        self.elapsed, self.stamp = self.elapsed_at(stamp), stamp

    def absorb(self, other: Timers) -> None:
        self.serial = max(self.serial, other.serial)
        self.elapsed = loosest(self.elapsed, other.elapsed)
