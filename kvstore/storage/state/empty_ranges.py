"""Remembers the ranges in which scans have found only tombstones, so that the next scans skip them.

Until a large delete is flushed, each scan of its range examines all of its tombstones, in one step of the event loop.
The delete's own retries are such scans.

Invariant: a remembered range has no live key. The active table reports every key that it stores, and the store calls
           `clear` when keys change in any other way. So a scan finds the same keys with and without these ranges.
"""

from bisect import bisect_left, bisect_right

RANGES_MAX = 256


class EmptyRanges:
    __slots__ = ("bounds",)

    def __init__(self) -> None:
        self.bounds: list[bytes] = []  # ascending: the start and the end of each range

    def clear(self) -> None:
        self.bounds.clear()

    def add(self, start: bytes, end: bytes) -> None:
        low, high = bisect_left(self.bounds, start), bisect_right(self.bounds, end)
        self._replace(low, high, [start] * (low % 2 == 0) + [end] * (high % 2 == 0))

    def remove(self, key: bytes) -> None:
        if bisect_right(self.bounds, key) % 2:
            after = key + b"\0"
            low, high = bisect_left(self.bounds, key), bisect_right(self.bounds, after)
            self._replace(low, high, [key] * (low % 2) + [after] * (high % 2))

    def trim(self, start: bytes, end: bytes) -> tuple[bytes, bytes]:
        """[start, end) without the empty ranges at its edges. If nothing remains, the start is not below the end."""
        bounds = self.bounds
        low, high = bisect_right(bounds, start), bisect_left(bounds, end)
        return bounds[low] if low % 2 else start, bounds[high - 1] if high % 2 else end

    def _replace(self, low: int, high: int, bounds: list[bytes]) -> None:
        self.bounds[low:high] = bounds
        if len(self.bounds) > 2 * RANGES_MAX:
            self.clear()
