"""The event loop's view of one group's log: recent entries are cached, older ones are read from LMDB.

Invariant: first <= last + 1. Cached entries are contiguous and end at `last`.
Invariant: an entry is evicted only when LMDB has every write that affects it or an earlier entry, so disk reads never
           return entries that are about to be replaced.
Invariant: the commit index never rises above the last entry. A stored hard state that exceeds it indicates lost
           entries.

Updated by `log.store`; read by the Raft core through LogReader.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Protocol

from kvstore.base.limits import KIB
from kvstore.storage.log.writes import GroupWrite, Sweep, WriteHead
from kvstore.storage.protocol import LogWrite, ReplicaIdentity
from kvstore.storage.records import encode_entry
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

    def __init__(self, group: int, reader: EntryReader) -> None:
        self.group = group
        self.identity = ReplicaIdentity(0)
        self.conf_state = ConfState()
        self.hard_state = HardState()
        self._snapshot: SnapshotMeta | None = None
        self._reader = reader
        self._start = 0  # index of the last compacted entry
        self._start_term = 0
        self._last = 0
        self._last_term = 0
        self._cache: dict[int, Entry] = {}  # recent entries by index
        self._cache_bytes = 0
        self._unstored: list[int] = []  # lowest index affected by each write not yet in LMDB
        # (index, cumulative bytes), sampled every _MARK_BYTES. _base is the cumulative size at _start.
        self._marks: list[tuple[int, int]] = []
        self._mark_due = 0  # the cumulative size at which to take the next sample
        self._total = 0
        self._base = 0
        self._known = (0, 0)  # the log up to an index, which existed by a time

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
        if high == low + 1 and (entry := self._cache.get(low)) is not None:
            return [entry]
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

    def note_known(self, at_ms: int) -> None:
        if self._known[0] < self._last:
            self._known = (self._last, at_ms)

    def known_at(self, index: int) -> int | None:
        last, at_ms = self._known
        return at_ms if 0 < index <= last else None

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
        self._total = self._base = self._mark_due = 0
        self._known = (0, 0)

    def load_entry(self, *, index: int, term: int, data_bytes: int) -> None:
        """Register an entry found on disk. Call in index order."""
        assert index == self._last + 1
        self._total += data_bytes + ENTRY_OVERHEAD_BYTES
        if self._total >= self._mark_due:
            self._mark(index)
        self._last = index
        self._last_term = term

    def apply(self, write: LogWrite) -> GroupWrite:
        """Make a write visible, and return what the journal and LMDB must store for it."""
        start, last = self._start, self._last
        touched = last + 1
        head = WriteHead(self.group)
        records: tuple[bytes, ...] = ()
        if write.identity is not None:
            self.identity = head.identity = write.identity
        if write.reset is not None:
            index, term = write.reset
            assert (index == 0) == (term == 0), f"group {self.group}: no entry {index} has term {term}"
            self.load(start=index, start_term=term)
            touched = 0
        if write.entries:
            records = self._append(write.entries, head)
            if head.first < touched:
                touched = head.first
        if self._last < last:  # entries up to the old start are left to their sweep
            head.stale = (max(self._last, start) + 1, last + 1)
        state = write.hard_state
        if state is not None:
            # A log that was reset after losing records keeps its earlier commit index.
            assert state.commit <= self._last or state.commit <= self.hard_state.commit, (
                f"group {self.group}: commit {state.commit} is past the last index {self._last}"
            )
            self.hard_state = state
            head.hard_state = (state.term, state.vote, state.commit)
        if write.compact_to > self._start:
            self._compact(write.compact_to)
        if write.destroy:
            self._destroy()
            touched = 0
            head.destroy, head.start, head.stale = True, (last, 0), (0, 0)
            head.sweep = Sweep(start + 1, last + 1, then_start=True)
        elif self._start != start or write.reset is not None:
            head.start = (self._start, self._start_term)
            if start < min(self._start, last):
                head.sweep = Sweep(start + 1, min(self._start, last) + 1, then_start=False)
        self._unstored.append(touched)
        return GroupWrite(head, records)

    def stored(self, count: int, *, cache_bytes_max: int) -> None:
        """The oldest `count` writes of `apply` are in LMDB now. Shrink the cache, evicting only what LMDB has."""
        del self._unstored[:count]
        size, evict = self._cache_bytes, self._cache.pop
        for index in range(self._cache_first, min([self._last + 1, *self._unstored])):
            if size <= cache_bytes_max:
                break
            size -= len(evict(index).data) + ENTRY_OVERHEAD_BYTES
        self._cache_bytes = size

    def _append(self, entries: Sequence[Entry], head: WriteHead) -> tuple[bytes, ...]:
        """Cache the entries, describe them in `head` and return their records."""
        index = head.first = entries[0].index
        if index != self._last + 1:
            self._truncate(index)
        newest = entries[-1]
        self._last, self._last_term = newest.index, newest.term
        records, sizes = [], []
        for entry in entries:
            assert entry.index == index
            self._cache[entry.index] = entry
            size = len(entry.data) + ENTRY_OVERHEAD_BYTES
            self._cache_bytes += size
            self._total += size
            if self._total >= self._mark_due:
                self._mark(index)
            record = encode_entry(self.group, entry)
            records.append(record)
            sizes.append(len(record))
            index += 1
        head.sizes = tuple(sizes)
        return tuple(records)

    def _truncate(self, first: int) -> None:
        """Drop entries from `first` on. The caller appends next, which sets the last term."""
        assert first > self._start, (
            f"group {self.group}: entry {first} is in the compacted prefix (up to {self._start})"
        )
        assert first <= self._last, f"group {self.group}: entry {first} would leave a gap after {self._last}"
        last, at_ms = self._known
        self._known = (min(last, first - 1), at_ms)
        cache_first = self._cache_first
        self._total -= self._evict(max(first, cache_first), self._last + 1)
        while self._marks and self._marks[-1][0] >= first:
            self._marks.pop()
        self._mark_due = self._marks[-1][1] + _MARK_BYTES if self._marks else 0
        if first < cache_first:
            self._total = self._marks[-1][1] if self._marks else self._base
        self._last = first - 1

    def _compact(self, index: int) -> None:
        assert index <= self._last, f"group {self.group}: compaction to {index} is past the last index {self._last}"
        self._start_term = self.term(index)
        self._base += self.bytes_behind(index)
        self._evict(self._cache_first, index + 1)
        self._start = index
        del self._marks[: bisect_right(self._marks, index, key=lambda mark: mark[0])]
        if not self._marks:
            self._mark_due = 0
        if self._start == self._last:
            self._base = self._total

    def _destroy(self) -> None:
        self.hard_state = HardState()
        self.conf_state = ConfState()
        self._snapshot = None
        self.load(start=0, start_term=0)

    def _mark(self, index: int) -> None:
        self._marks.append((index, self._total))
        self._mark_due = self._total + _MARK_BYTES

    def _evict(self, low: int, high: int) -> int:
        """Evict the entries [low, high) and return their size."""
        size = sum(len(self._cache.pop(index).data) + ENTRY_OVERHEAD_BYTES for index in range(low, high))
        self._cache_bytes -= size
        return size
