"""Converts between the store's time and real time, once an operator has corrected the former (`kvctl time correct`).

Stamps never go back: they keep a late retry from being applied twice, and sleeps and claims store them as data. So a
correction leaves them where they are, and records their distance from real time. Nodes then stamp by clock + offset.

Invariant: corrections are only appended, and their stamps rise.
Invariant: `real` never decreases as the stamp rises, so whatever is ordered by stamp is ordered by real time.
Invariant: without a correction, every conversion returns its argument.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

from kvstore.base.limits import SESSION_WINDOW_MS

CORRECTIONS_MAX = 32  # every shard stores them all, and none can be dropped while a stored time may predate it


class Correction(NamedTuple):
    stamp: int  # from here on, real time is the stamp minus the offset
    offset_ms: int

    @property
    def time_ms(self) -> int:
        """When it was made."""
        return self.stamp - self.offset_ms


class Corrections(msgspec.Struct, array_like=True, frozen=True, gc=False):
    made: tuple[Correction, ...] = ()  # oldest first

    @property
    def last(self) -> Correction:
        return self.made[-1] if self.made else _NONE

    def real(self, stamp: int) -> int:
        """The real time of a stamp. One from before a correction keeps the time that the clocks showed, right or
        wrong, unless that is after the correction."""
        time_ms = stamp
        for one in self.made:
            time_ms = stamp - one.offset_ms if stamp >= one.stamp else min(time_ms, one.time_ms)
        return time_ms

    def doubts(self, time_ms: int, next_stamp: int) -> Correction | None:
        """The correction that shows the state at a real time to be unknown. `next_stamp` is that of the first change
        that `real` does not place before the time, or 0."""
        for before, one in reversed(list(pairwise((_NONE, *self.made)))):
            if time_ms > one.time_ms:
                break
            was_behind = one.stamp - before.offset_ms < time_ms  # the changes of that time were stamped as earlier
            was_ahead = next_stamp < one.stamp and next_stamp - before.offset_ms > one.time_ms
            if was_behind or (was_ahead and next_stamp - one.offset_ms < time_ms):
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
            corrected = time_ms + one.offset_ms
            stamp = corrected if stamp > one.stamp + SESSION_WINDOW_MS else min(stamp, corrected)
        return stamp


_NONE: Final = Correction(0, 0)
UNCORRECTED: Final = Corrections()
