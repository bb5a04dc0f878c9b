"""Remembers how many live keys lie in the intervals that counts have walked, so that later counts only add them up.

A count walks the keys at its two edges and in the gaps between known intervals, and remembers the gaps. Nothing is
stored on disk, and a range that nobody counts has no intervals.

Invariant: a known interval has exactly its count of live keys. The store reports each write that may create or delete
           a key, and calls `clear` when keys change in any other way. A flush changes no key's existence.
"""

from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from kvstore.base.limits import MIB
from kvstore.storage.protocol import KeyCount

INTERVAL_KEYS = 512  # when it is walked
BYTES_MAX = 4 * MIB  # per node: enough for about 15 million keys
BOUND_OVERHEAD_BYTES = 96
WALK_WORK = 32  # starting a walk takes as long as examining this many keys
SUMMED_PER_KEY = 8  # adding up this many intervals takes as long as walking one key

Walk = Callable[[bytes, bytes, int], tuple[int, bytes | None]]
"""(start, end, limit) -> the number of live keys, and the last key examined unless the range is exhausted."""


class IntervalCounts:
    __slots__ = ("_bytes", "_counts", "_walk", "bounds")

    def __init__(self, walk: Walk) -> None:
        self._walk = walk
        self.clear()

    def clear(self) -> None:
        self.bounds: list[bytes] = []  # ascending; empty if nothing is known
        self._counts: list[int | None] = [None]  # of the intervals before, between and after them; None = unknown
        self._bytes = 0

    def covers(self, key: bytes) -> bool:
        return self._counts[bisect_right(self.bounds, key)] is not None

    def add(self, key: bytes, change: int) -> None:
        """The key was created (1) or deleted (-1)."""
        at = bisect_right(self.bounds, key)
        if (count := self._counts[at]) is not None:
            self._counts[at] = count + change

    def count(self, start: bytes, end: bytes, limit: int) -> KeyCount:
        """Implement `StateStore.count`."""
        total = work = 0
        while start < end and work < limit:
            if summed := self._sum(start, end, (limit - work) * SUMMED_PER_KEY):
                keys, intervals, start = summed
                work += 1 + intervals // SUMMED_PER_KEY
            else:
                keys, examined, start = self._walk_interval(start, end, min(INTERVAL_KEYS, limit))
                work += examined
            total += keys
        return KeyCount(total, work, start if start < end else None)

    def _sum(self, start: bytes, end: bytes, intervals_max: int) -> tuple[int, int, bytes] | None:
        """The keys, number and end of the known intervals that follow each other from `start`, if there are any."""
        bounds, counts = self.bounds, self._counts
        first = bisect_right(bounds, start)
        if counts[first] is None or bounds[first - 1] != start:
            return None
        stop = min(bisect_right(bounds, end, first), first + intervals_max)
        with suppress(ValueError):
            stop = counts.index(None, first, stop)
        return (sum(cast(list[int], counts[first:stop])), stop - first, bounds[stop - 1]) if first < stop else None

    def _walk_interval(self, start: bytes, end: bytes, limit: int) -> tuple[int, int, bytes]:
        """Count within the interval of `start`. Return the live keys, the keys examined and the next start."""
        bounds, counts = self.bounds, self._counts
        at = bisect_right(bounds, start)
        if (counts[at] or 0) > 2 * limit:
            counts[at] = None  # it has grown, so it is divided again
        reaches_next = at < len(bounds) and bounds[at] <= end
        stop = bounds[at] if reaches_next else end
        keys, last = self._walk(start, stop, limit)
        if last is not None:
            stop = last + b"\0"
        # A short range on its own is cheap to walk again. One beside an interval closes a gap.
        if counts[at] is None and (last is not None or reaches_next or (at and bounds[at - 1] == start)):
            self._remember(start, stop, keys)
        return keys, keys + WALK_WORK if last is None else limit, stop

    def _remember(self, start: bytes, end: bytes, keys: int) -> None:
        """[start, end) lies within one unknown interval."""
        if self._bytes > BYTES_MAX:
            self.clear()
        for bound in (end, start):
            at = bisect_right(self.bounds, bound)
            if not at or self.bounds[at - 1] != bound:
                self.bounds.insert(at, bound)
                self._counts.insert(at, None)
                self._bytes += len(bound) + BOUND_OVERHEAD_BYTES
        self._counts[bisect_right(self.bounds, start)] = keys
