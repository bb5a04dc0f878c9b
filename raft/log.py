"""A replica's log: the durable part, read through LogReader, plus the unstable tail.

Invariant: applied <= applying <= commit <= last_index.
Invariant: an entry at or below `commit` is never overwritten.
Invariant: terms never decrease along the log, which allows binary search.

Paper: 5.3. Thesis: 3.5, 10.2.1.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence

from raft.errors import LogCompacted, LogUnavailable
from raft.gate import BatchGate
from raft.storage import LogReader
from raft.types import NO_REPLICA, Entry, EntryKind, SnapshotMeta
from raft.unstable import UnstableTail

SCAN_BYTES_MAX = 1024 * 1024
"""Read size for scanning entries locally."""


def payload_bytes(entries: Sequence[Entry]) -> int:
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size


class RaftLog:
    __slots__ = ("_batches", "_reader", "applied", "applying", "applying_bytes", "commit", "last_index", "unstable")

    def __init__(self, reader: LogReader, *, commit: int, applied: int) -> None:
        last_index = reader.last_index()
        assert reader.first_index() - 1 <= applied <= last_index, "the applied index is outside the log"
        self._reader = reader
        self.unstable = UnstableTail(offset=last_index + 1)
        self.last_index = last_index
        self.commit = min(max(commit, applied), last_index)
        self.applied = applied  # reported by the driver
        self.applying = applied  # returned in a Ready
        self._batches: deque[tuple[int, int]] = deque()  # (last index, payload bytes) handed out and not applied
        self.applying_bytes = 0

    def snapshot(self) -> SnapshotMeta | None:
        """The snapshot that the driver can send now."""
        return self._reader.snapshot()

    # -- positions

    @property
    def first_index(self) -> int:
        snapshot = self.unstable.snapshot
        return self._reader.first_index() if snapshot is None else snapshot.index + 1

    @property
    def last_term(self) -> int:
        return self.term(self.last_index)

    @property
    def stable_index(self) -> int:
        """Everything up to here is durable, unless a snapshot is being installed."""
        return self.unstable.offset - 1 if self.unstable.snapshot is None else 0

    def term(self, index: int) -> int:
        """Raises LogCompacted, LogUnavailable."""
        unstable = self.unstable
        position = index - unstable.offset
        if position >= 0:
            if position >= len(unstable.entries):
                raise LogUnavailable(f"index {index} is past the last index {self.last_index}")
            return unstable.entries[position].term
        snapshot = unstable.snapshot
        if snapshot is None:
            return self._reader.term(index)
        if index == snapshot.index:
            return snapshot.term
        raise LogCompacted(f"index {index} precedes the snapshot at {snapshot.index}")

    def matches(self, *, index: int, term: int) -> bool:
        """The log has an entry with this index and term (or knows that it had: at first_index - 1)."""
        try:
            return self.term(index) == term
        except LogCompacted, LogUnavailable:
            return False

    def contradicts(self, *, index: int, term: int) -> bool:
        """Whether a log with that entry cannot also have the entries that are committed here."""
        nearest = min(max(index, self.first_index - 1), self.commit)
        known = self.term(nearest)
        return term != known if index == nearest else term > known if index < nearest else term < known

    def is_up_to_date(self, *, index: int, term: int) -> bool:
        """Whether a log ending at (index, term) is at least as up to date as this one (paper, 5.4.1)."""
        last_term = self.last_term
        return term > last_term or (term == last_term and index >= self.last_index)

    def last_at_or_before(self, *, index: int, term: int) -> tuple[int, int]:
        """The last (index, term) at or before `index` whose term is at most `term`.

        If that position is compacted, the term is 0 and only the index is meaningful.
        """
        lowest = self.first_index - 1
        if index < lowest:
            return index, 0
        index = min(index, self.last_index)
        found = bisect_right(range(lowest, index + 1), term, key=self.term) + lowest - 1
        if found < lowest:
            return found, 0
        return found, self.term(found)

    # -- reading

    def slice(self, *, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Entries of [low, high), cut after the one that reaches bytes_max, but at least one.

        Raises LogCompacted, LogUnavailable.
        """
        assert low < high
        unstable = self.unstable
        offset = unstable.offset
        found: list[Entry] = []
        size = 0
        if low < offset:
            if unstable.snapshot is not None:
                raise LogCompacted(f"index {low} precedes the snapshot at {unstable.snapshot.index}")
            stop = min(high, offset)
            found = list(self._reader.entries(low=low, high=stop, bytes_max=bytes_max))
            assert found
            assert found[0].index == low
            if high <= offset or len(found) < stop - low:
                return found
            size = payload_bytes(found)
            if size >= bytes_max:
                return found
            low = offset
        tail = unstable.entries[low - offset : high - offset]
        if len(tail) == 1 and not found:
            return tail
        for count, entry in enumerate(tail, 1):
            size += len(entry.data)
            if size >= bytes_max:
                del tail[count:]
                break
        return found + tail if found else tail

    def has_unapplied_conf_change(self) -> bool:
        """A committed change of the membership waits to be applied."""
        low = self.applied + 1
        while low <= self.commit:
            entries = self.slice(low=low, high=self.commit + 1, bytes_max=SCAN_BYTES_MAX)
            if any(entry.kind == EntryKind.CONF_CHANGE for entry in entries):
                return True
            low = entries[-1].index + 1
        return False

    # -- writing

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, truncating the log from the first one's index."""
        assert entries[0].index > self.commit, "a committed entry would be overwritten"
        self.unstable.append(entries)
        self.last_index = entries[-1].index

    def maybe_append(self, *, index: int, log_term: int, entries: Sequence[Entry]) -> bool:
        """Append entries after (index, log_term). Returns False if that is not in the log (paper, 5.3)."""
        if not self.matches(index=index, term=log_term):
            return False
        if entries:
            # Keep matching entries: a stale message must not truncate newer ones.
            fresh = self._known_count(entries) if index < self.last_index else 0
            if fresh < len(entries):
                self.append(entries[fresh:])
        return True

    def _known_count(self, entries: Sequence[Entry]) -> int:
        """The number of leading entries already in the log."""
        known = min(len(entries), self.last_index - entries[0].index + 1)
        if known == 0 or self.matches(index=entries[known - 1].index, term=entries[known - 1].term):
            return known  # logs that agree at one position agree before it (log matching)
        return next(
            position
            for position in range(known)
            if not self.matches(index=entries[position].index, term=entries[position].term)
        )

    def restore(self, meta: SnapshotMeta) -> None:
        assert meta.index > self.commit, "a snapshot would roll back committed entries"
        self.unstable.restore(meta)
        self.last_index = meta.index
        self.commit = meta.index
        self.applying = meta.index

    def commit_to(self, index: int) -> bool:
        """Advance the commit index, never lowering it. Returns True if it changed."""
        if index <= self.commit:
            return False
        assert index <= self.last_index, "the log ends before the commit index: acknowledged entries are lost"
        self.commit = index
        return True

    # -- applying

    def can_take_committed(self, bytes_max: int) -> bool:
        return self.applying < self.commit and self.unstable.snapshot is None and self.applying_bytes < bytes_max

    def take_committed(self, bytes_max: int, gate: BatchGate | None = None) -> list[Entry]:
        """The next entries to apply, so that at most about bytes_max are handed out and not applied."""
        if not self.can_take_committed(bytes_max):
            return []
        low = self.applying + 1
        entries = self.slice(low=low, high=self.commit + 1, bytes_max=bytes_max - self.applying_bytes)
        size = payload_bytes(entries)
        if gate is not None and not gate.passes(NO_REPLICA, pending=self.applying_bytes, size=size):
            return []
        self.applying = entries[-1].index
        self._batches.append((self.applying, size))
        self.applying_bytes += size
        return entries

    def applied_to(self, index: int) -> None:
        if index <= self.applied:
            return
        assert index <= self.applying, "applied entries that no Ready returned"
        self.applied = index
        batches = self._batches
        while batches and batches[0][0] <= index:
            self.applying_bytes -= batches.popleft()[1]

    def stable_snapshot_to(self, index: int) -> SnapshotMeta | None:
        """Mark the snapshot at `index` as installed and applied. Returns None if a newer one replaced it."""
        meta = self.unstable.stable_snapshot_to(index)
        if meta is not None:
            self.applied_to(index)
        return meta
