"""A cache of recently read records that saves LMDB page searches.

Invariant: it holds only keys that are in neither memtable, as seen by the loop's read transaction. A write evicts its
           key in the same step, so the cache is never stale and flushes do not affect it.
Invariant: the cache is cleared before and after a range is installed or destroyed.
Invariant: its estimated size is at most `bytes_max`. Eviction is FIFO and incremental.
"""

from collections import deque
from collections.abc import Collection, Iterable
from itertools import islice

from kvstore.storage.protocol import Known, Record, value_bytes

ENTRY_OVERHEAD_BYTES = 350  # Python objects, dict slot and queue slot per key; measured
STALE_MIN = 1_024
WINDOW = 4_096  # lookups between evaluations of the hit rate
SPARING = 8  # while the hit rate is low, admit one in this many misses


class RecordCache:
    """At a low hit rate, admission costs more than it saves, so only a sample of misses is admitted."""

    __slots__ = ("_asked", "_missed", "_order", "_skipped", "bytes", "bytes_max", "every", "records")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        self.records: dict[bytes, Record | None] = {}  # None = there is no such key
        self.every = 1  # admit one in this many misses
        self._skipped = 0  # misses before the next admission
        self._asked = 0  # in this window
        self._missed = 0
        self._order: deque[bytes] = deque()  # insertion order; may include evicted keys

    def add(self, new: Known) -> int:
        """Add keys that are not yet cached, and return their size."""
        records = self.records
        records.update(new)
        self._order.extend(new)
        self.bytes += (size := _size(new, new.values()))
        while self.bytes > self.bytes_max:
            self.forget(self._order.popleft())
        if len(self._order) > 2 * len(records) + STALE_MIN:
            self._order = deque(records)
        return size

    def note(self, asked: int, missed: Known) -> None:
        """Count lookups, admit a sample of the misses, and adjust the admission rate."""
        if missed:
            self.add(missed if self.every == 1 else dict(islice(missed.items(), self._skipped, None, self.every)))
            self._skipped = (self._skipped - len(missed)) % self.every
            self._missed += len(missed)
        self._asked += asked
        if self._asked >= WINDOW:
            room = self.bytes < self.bytes_max // 2
            self.every = 1 if room or 2 * self._missed <= self._asked else SPARING
            self._asked = self._missed = 0

    def forget(self, key: bytes) -> None:
        if key in self.records:
            record = self.records.pop(key)
            self.bytes -= ENTRY_OVERHEAD_BYTES + len(key) + (0 if record is None else len(record.value))

    def forget_many(self, keys: Iterable[bytes]) -> None:
        """The keys are distinct."""
        if cached := list(filter(self.records.__contains__, keys)):
            self.bytes -= _size(cached, map(self.records.pop, cached))

    def clear(self) -> dict[bytes, Record | None]:
        """Empty the cache and return its records, for the caller to free off the loop."""
        held, self.records = self.records, {}
        self._order.clear()
        self.bytes = 0
        return held


def _size(keys: Collection[bytes], records: Iterable[Record | None]) -> int:
    return ENTRY_OVERHEAD_BYTES * len(keys) + sum(map(len, keys)) + value_bytes(records)
