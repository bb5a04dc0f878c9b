"""When this replica applied the entries that started its timers, for the timers that it does not hold in memory.

A shard's timeline is thinned to fit a checkpoint, and a merge takes the looser of two. One stall could so delay every
older timer. These timelines are never loosened: they only forget, and then the shard's timeline applies.

Invariant: a start time is from the moment of apply to 2 * JITTER_MS later.
"""

from bisect import bisect_left
from typing import NamedTuple

from kvstore.server.state import timeline
from kvstore.server.state.timeline import Timeline

JITTER_MS = 300  # keeps expiry within a second, and only longer stalls take up spans
SPANS_MAX = 256  # in all; a stall or a clock jump takes about two
MERGED_MAX = 16
_ABOVE_ALL_KEYS = b"\xff" * 8  # keyspace numbers are far lower


class _Merged(NamedTuple):
    """What a shard had seen before a merge. The other's timers may have the same serial numbers."""

    start: bytes
    end: bytes
    starts: Timeline


class SeenStarts(NamedTuple):
    current: Timeline = ()
    merged: tuple[_Merged, ...] = ()  # oldest first

    def extended(self, first: int, last: int, now: int) -> SeenStarts:
        current = timeline.appended(self.current, first, last, now, JITTER_MS)
        if len(current) == len(self.current):
            return SeenStarts(current, self.merged)
        return SeenStarts(current[-SPANS_MAX:], _newest(self.merged, SPANS_MAX - len(current)))

    def joined(self, key: bytes, right: SeenStarts) -> SeenStarts:
        """After a merge with the shard that began at `key`."""
        merged = self._within(b"", key) + right._within(key, _ABOVE_ALL_KEYS)
        merged.sort(key=lambda one: one.starts[-1].latest)
        return SeenStarts((), _newest(tuple(merged[-MERGED_MAX:]), SPANS_MAX))

    def _within(self, start: bytes, end: bytes) -> list[_Merged]:
        parts = [*self.merged, _Merged(start, end, self.current)]
        parts = [_Merged(max(start, one.start), min(end, one.end), one.starts) for one in parts]
        return [one for one in parts if one.starts and one.start < one.end]

    def tighten(self, keys: list[bytes], serials: list[int], starts: list[int]) -> list[int]:
        """Lower the start times of the timers with these ascending keys."""
        starts = timeline.lowered(self.current, serials, starts)
        for one in self.merged:
            low, high = bisect_left(keys, one.start), bisect_left(keys, one.end)
            starts[low:high] = timeline.lowered(one.starts, serials[low:high], starts[low:high])
        return starts


def _newest(merged: tuple[_Merged, ...], spans_max: int) -> tuple[_Merged, ...]:
    while merged and sum([len(one.starts) for one in merged]) > spans_max:
        merged = merged[1:]
    return merged
