"""Records that were read lately, in front of LMDB: a look-up there costs a microsecond or two of searching pages, one
here a tenth of that.

Invariant: it holds only what LMDB says, as of the loop's transaction, of keys that neither in-memory table knows.
           Whoever puts a key into a table forgets it here in the same step; while a table knows it nobody looks here,
           so nothing older comes back, and a flush changes nothing that is held.
Invariant: where LMDB changes otherwise (a range is installed or destroyed), everything is forgotten, before and after.
Invariant: at most `bytes_max`, by the estimate of ENTRY_OVERHEAD_BYTES; who came first goes first, one for each that
           comes, so that no step takes long.
Called by: state_store.
"""

from __future__ import annotations

from collections import deque

from kvstore.storage.protocol import Record

ENTRY_OVERHEAD_BYTES = 350  # of Python's objects, the dict's slot and the queue's for one key; measured
STALE_MIN = 1_024
WINDOW = 4_096  # look-ups after which it is judged how many of them it has saved
SPARING = 8  # of so many keys that were missed, one is taken in while it saves too little


class RecordCache:
    """Where most keys are read once in a while only, taking them in would cost more than it saves: then few are, which
    is enough to notice when that changes."""

    __slots__ = ("_asked", "_missed", "_order", "bytes", "bytes_max", "countdown", "every", "records")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        self.records: dict[bytes, Record | None] = {}  # None = there is no such key
        self.every = 1  # of so many missed keys one is to be added
        self.countdown = 1  # of them, to the next
        self._asked = 0  # in this window
        self._missed = 0
        self._order: deque[bytes] = deque()  # of coming; may hold keys that were forgotten since

    def add(self, key: bytes, record: Record | None) -> None:
        """`key` is not held yet."""
        records = self.records
        records[key] = record
        self._order.append(key)
        self.bytes += _size(key, record)
        while self.bytes > self.bytes_max:
            self.forget(self._order.popleft())
        if len(self._order) > 2 * len(records) + STALE_MIN:
            self._order = deque(records)

    def note(self, asked: int, missed: int) -> None:
        """So many keys were looked up, and so many were not here."""
        self._asked += asked
        self._missed += missed
        if self._asked >= WINDOW:
            room = self.bytes < self.bytes_max // 2
            self.every = 1 if room or 2 * self._missed <= self._asked else SPARING
            self._asked = self._missed = 0

    def forget(self, key: bytes) -> None:
        if key in self.records:
            self.bytes -= _size(key, self.records.pop(key))

    def clear(self) -> dict[bytes, Record | None]:
        """Gives what was held, for others to free: with 150,000 records that takes 50 ms."""
        held, self.records = self.records, {}
        self._order.clear()
        self.bytes = 0
        return held


def _size(key: bytes, record: Record | None) -> int:
    return ENTRY_OVERHEAD_BYTES + len(key) + (len(record.value) if record is not None else 0)
