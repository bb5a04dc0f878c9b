"""The event loop's view of one group's log: recent entries are cached, older ones are read from LMDB.

Invariant: first <= last + 1. Cached entries are contiguous and end at `last`.
Invariant: an entry is evicted only when LMDB has every write that affects it or an earlier entry, so disk reads never
           return entries that are about to be replaced.
Invariant: the commit index never rises above the last entry. A stored hard state that exceeds it indicates lost
           entries.

Updated by `log.store`; read by the Raft core through LogReader.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from typing import Protocol

from kvstore.base.limits import KIB, LOG_CACHE_BYTES
from kvstore.storage.protocol import LogWrite, ReplicaIdentity
from raft.errors import LogCompacted, LogUnavailable
from raft.types import ConfState, Entry, HardState, SnapshotMeta

ENTRY_OVERHEAD_BYTES = 150  # Python object overhead of one Entry
_MARK_BYTES = 64 * KIB  # granularity of `bytes_behind`


class EntryReader(Protocol):
    """Reads a group's entries from LMDB. A requested entry can be missing only through corruption."""

    def read_term(self, group: int, index: int) -> int:
        """Raises DamagedRecord."""

    def read_entries(self, group: int, *, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Entries of [low, high), at least one, cut after the one that reaches bytes_max. Raises DamagedRecord."""


class GroupLogView:
    """Implements `protocol.GroupLog`. Only the store changes it."""

    def __init__(self, group: int, reader: EntryReader, *, cache_bytes_max: int = LOG_CACHE_BYTES) -> None:
        self.group = group
        self.identity = ReplicaIdentity(0)
        self.conf_state = ConfState()
        self.hard_state = HardState()
        self._snapshot: SnapshotMeta | None = None
        self._reader = reader
        self._cache_bytes_max = cache_bytes_max
        self._start = 0  # index of the last compacted entry
        self._start_term = 0
        self._last = 0
        self._last_term = 0
        self._cache: dict[int, Entry] = {}  # recent entries by index; a list would be traversed by the GC
        self._cache_bytes = 0
        self._unstored: deque[int] = deque()  # lowest index affected by each write not yet in LMDB
        # (index, cumulative bytes), sampled every _MARK_BYTES. _base is the cumulative size at _start.
        self._marks: list[tuple[int, int]] = []
        self._total = 0
        self._base = 0

    # -- LogReader

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.conf_state

    def first_index(self) -> int:
        return self._start + 1

    def last_index(self) -> int:
        return self._last

    def term(self, index: int) -> int:
        if index == self._last:
            return self._last_term
        entry = self._cache.get(index)
        if entry is not None:
            return entry.term
        if index == self._start:
            return self._start_term
        if index < self._start:
            raise LogCompacted(f"group {self.group}: entry {index} is compacted, the log begins at {self._start + 1}")
        if index > self._last:
            raise LogUnavailable(f"group {self.group}: entry {index} is past the last index {self._last}")
        return self._reader.read_term(self.group, index)

    def entries(self, *, low: int, high: int, bytes_max: int) -> Sequence[Entry]:
        if low <= self._start:
            raise LogCompacted(f"group {self.group}: entry {low} is compacted, the log begins at {self._start + 1}")
        if high > self._last + 1:
            raise LogUnavailable(f"group {self.group}: entry {high - 1} is past the last index {self._last}")
        if low >= high:
            return []
        cache_first = self._cache_first
        if low >= cache_first:
            return self._cached(low, high, bytes_max)
        found = self._reader.read_entries(self.group, low=low, high=min(high, cache_first), bytes_max=bytes_max)
        bytes_left = bytes_max - sum(len(entry.data) for entry in found)
        if found[-1].index == cache_first - 1 and high > cache_first and bytes_left > 0:
            found += self._cached(cache_first, high, bytes_left)
        return found

    def snapshot(self) -> SnapshotMeta | None:
        return self._snapshot

    def set_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        self._snapshot = snapshot

    def bytes_behind(self, index: int) -> int:
        if index <= self._start:
            return 0
        if index >= self._last:
            return self._total - self._base
        at = bisect_right(self._marks, index, key=lambda mark: mark[0])
        return max(self._marks[at - 1][1] - self._base, 0) if at else 0

    @property
    def _cache_first(self) -> int:
        """Index of the oldest cached entry, or last + 1 if the cache is empty."""
        return self._last - len(self._cache) + 1

    def _cached(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Cached entries of [low, high), up to and including the one that reaches bytes_max."""
        cache = self._cache
        found: list[Entry] = []
        size = 0
        for index in range(low, high):
            entry = cache[index]
            found.append(entry)
            size += len(entry.data)
            if size >= bytes_max:
                break
        return found

    # -- the store

    def load(self, *, start: int, start_term: int) -> None:
        """Reset to an empty log that begins after `start`."""
        self._start = self._last = start
        self._start_term = self._last_term = start_term
        self._cache.clear()
        self._cache_bytes = 0
        self._marks.clear()
        self._total = self._base = 0

    def load_entry(self, *, index: int, term: int, data_bytes: int) -> None:
        """Register an entry found on disk. Call in index order."""
        assert index == self._last + 1
        self._count(index, data_bytes)
        self._last = index
        self._last_term = term

    def apply(self, write: LogWrite) -> tuple[int, int]:
        """Make a write visible, and return the range [low, high) of entries that it truncates or resets.

        Entries at or below the old or new log start are excluded; a sweep deletes them later.
        """
        last_before = self._last
        touched = self._last + 1
        stale = (0, 0)
        if write.identity is not None:
            self.identity = write.identity
        if write.reset is not None:
            index, term = write.reset
            assert (index == 0) == (term == 0), f"group {self.group}: no entry {index} has term {term}"
            stale = (max(index, self._start) + 1, last_before + 1)
            self.load(start=index, start_term=term)
            touched = 0
        if write.entries:
            touched = min(touched, write.entries[0].index)
            self._append(write.entries)
            stale = (max(self._last + 1, stale[0]), last_before + 1)
        if write.hard_state is not None:
            commit, known = write.hard_state.commit, self.hard_state.commit
            self.hard_state = write.hard_state
            # A log that was reset after losing records keeps its earlier commit index.
            assert commit <= max(self._last, known), (
                f"group {self.group}: commit {commit} is past the last index {self._last}"
            )
        if write.compact_to > self._start:
            self._compact(write.compact_to)
        if write.destroy:
            self.hard_state = HardState()
            self.conf_state = ConfState()
            self._snapshot = None
            self.load(start=0, start_term=0)
            touched = 0
            stale = (0, 0)
        self._unstored.append(touched)
        return stale

    def stored(self, count: int) -> None:
        """The oldest `count` writes of `apply` are in LMDB now."""
        for _ in range(count):
            self._unstored.popleft()
        if self._cache_bytes > self._cache_bytes_max:
            self._trim()

    def _append(self, entries: Sequence[Entry]) -> None:
        first = entries[0].index
        assert first > self._start, (
            f"group {self.group}: entry {first} is in the compacted prefix (up to {self._start})"
        )
        assert first <= self._last + 1, f"group {self.group}: entry {first} would leave a gap after {self._last}"
        if first <= self._last:
            self._truncate(first)
        cache = self._cache
        index = first
        for entry in entries:
            assert entry.index == index
            index += 1
            size = len(entry.data)
            self._cache_bytes += size + ENTRY_OVERHEAD_BYTES
            self._count(entry.index, size)
            cache[entry.index] = entry
        self._last = entries[-1].index
        self._last_term = entries[-1].term

    def _truncate(self, first: int) -> None:
        """Drop entries from `first` on. The caller appends next, which sets the last term."""
        cache_first = self._cache_first
        for index in range(max(first, cache_first), self._last + 1):
            self._total -= self._evict(index)
        while self._marks and self._marks[-1][0] >= first:
            self._marks.pop()
        if first < cache_first:
            self._total = self._marks[-1][1] if self._marks else self._base
        self._last = first - 1

    def _compact(self, index: int) -> None:
        assert index <= self._last, f"group {self.group}: compaction to {index} is past the last index {self._last}"
        self._start_term = self.term(index)
        self._base += self.bytes_behind(index)
        for old in range(self._cache_first, index + 1):
            self._evict(old)
        self._start = index
        del self._marks[: bisect_right(self._marks, index, key=lambda mark: mark[0])]
        if self._start == self._last:
            self._base = self._total

    def _count(self, index: int, data_bytes: int) -> None:
        self._total += data_bytes + ENTRY_OVERHEAD_BYTES
        if not self._marks or self._total - self._marks[-1][1] >= _MARK_BYTES:
            self._marks.append((index, self._total))

    def _trim(self) -> None:
        """Shrink the cache to its limit, evicting only entries that are in LMDB."""
        limit = min(self._unstored, default=self._last + 1)
        for index in range(self._cache_first, min(limit, self._last + 1)):
            if self._cache_bytes <= self._cache_bytes_max:
                break
            self._evict(index)

    def _evict(self, index: int) -> int:
        """Evict an entry and return its size."""
        size = len(self._cache.pop(index).data) + ENTRY_OVERHEAD_BYTES
        self._cache_bytes -= size
        return size
