"""Converts between the store's time and real time, once an operator has corrected the former (`kvctl time correct`).

The time that nodes give to clients must not skip, since sleeps and claims store it as data. So a correction leaves it
where it is, and records its *offset* from real time. The shards' stamps must not go back, since they keep a late retry
from being applied twice. So all skip to the one that is furthest ahead, and then run slower until that *lead* is gone.

Invariant: corrections are only appended, and their stamps rise.
Invariant: `real` and `stamped_at` never decrease as their argument rises, so they keep the order of events.
Invariant: without a correction, every conversion returns its argument.
"""

from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

from kvstore.base.limits import SESSION_WINDOW_MS

CORRECTIONS_MAX = 32  # every shard stores them all, and none can be dropped while a stored time may predate it
LEAD_PART = 4  # stamps lose one part in this many; above 2, so that a shard at its slowest rate can still fall in line


class Correction(NamedTuple):
    stamp: int  # that the shards skip to
    offset_ms: int  # the clients' time minus real time
    lead_ms: int = 0  # `stamp` minus the clients' time

    @property
    def time_ms(self) -> int:
        """When it was made."""
        return self.stamp - self.lead_ms - self.offset_ms

    def lead_at(self, time_ms: int) -> int:
        return self.lead_ms and max(0, self.lead_ms - max(0, time_ms - self.time_ms) // LEAD_PART)

    def stamp_at(self, time_ms: int) -> int:
        return time_ms + self.offset_ms + self.lead_at(time_ms)

    def time_of(self, stamp: int) -> int:
        """The inverse of `stamp_at`, from `self.stamp` on. It may be a millisecond late."""
        return min(stamp - self.offset_ms, self.time_ms + (stamp - self.stamp) * LEAD_PART // (LEAD_PART - 1))


class Corrections(msgspec.Struct, array_like=True, frozen=True, gc=False):
    made: tuple[Correction, ...] = ()  # oldest first

    @property
    def last(self) -> Correction:
        return self.made[-1] if self.made else _NONE

    def real(self, reading: int) -> int:
        """The real time of a reading of the clients' time. One from before a correction keeps the time that the clocks
        showed, right or wrong, unless that is after the correction."""
        time_ms = reading
        for one in self.made:
            time_ms = reading - one.offset_ms if reading >= one.stamp - one.lead_ms else min(time_ms, one.time_ms)
        return time_ms

    def stamped_at(self, stamp: int) -> int:
        """Likewise, for a shard's stamp."""
        time_ms = stamp
        for one in self.made:
            time_ms = one.time_of(stamp) if stamp >= one.stamp else min(time_ms, one.time_ms)
        return time_ms

    def doubts(self, time_ms: int, next_stamp: int) -> Correction | None:
        """The correction that shows the state at a real time to be unknown. `next_stamp` is that of the first change
        that `stamped_at` does not place before the time, or 0."""
        for before, one in reversed(list(pairwise((_NONE, *self.made)))):
            if time_ms > one.time_ms:
                break
            was_behind = before.time_of(one.stamp) < time_ms  # the changes of that time were stamped as earlier
            was_ahead = next_stamp < one.stamp and before.time_of(next_stamp) > one.time_ms
            if was_behind or (was_ahead and next_stamp - one.stamp + one.time_ms < time_ms):
                return one
        return None

    def issued_at(self, time_ms: int) -> int:
        """The stamp for a request that its caller has dated by a clock.

        Invariant: no correction raises the result for a time that a shard may have accepted without it. That retry
                   would look new after its stored result has expired, and be applied twice. The margin covers nodes
                   that learn of the correction late.
        """
        stamp = time_ms
        for one in self.made:
            corrected = one.stamp_at(time_ms)
            stamp = corrected if stamp > one.stamp + SESSION_WINDOW_MS else min(stamp, corrected)
        return stamp


_NONE: Final = Correction(0, 0)
UNCORRECTED: Final = Corrections()
