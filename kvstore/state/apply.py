"""Executes mutations on a shard's data and assigns revisions.

A batch's conditions and Gets see the state before the batch; its writes then apply in order. A Mismatch therefore
carries a value that really existed, and the last write to a key wins.

Invariant: the revision rises by one per operation or batch that changes data; only a restore raises it further. It
           never decreases, and no record's revision exceeds it.
Invariant: an operation that returns Failure or Mismatch changes nothing.
Invariant: entries are atomic. A storage error rolls the shard back to the previous entry, where it can still be
           flushed.
Invariant: all writes are within the shard's range at that index, so replay cannot touch a neighbour's newer data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.base.errors import Code
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.operations import (
    Batch,
    BatchDone,
    Cas,
    Delete,
    DeleteRange,
    Failure,
    Found,
    Get,
    Mismatch,
    Mutation,
    Put,
    RangeDeleted,
    Restore,
    Restored,
    Result,
    Scan,
)
from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.state.data import ShardData
from kvstore.state.reads import next_key
from kvstore.state.shard_meta import StateLimits
from kvstore.storage.protocol import ABSENT, BlindPut, Held, Record

STALE_ROUTE: Final = Failure(int(Code.STALE_ROUTE), "The route is out of date: the shard's range has changed.")
ANSWERS_TOO_LARGE: Final = Failure(
    int(Code.OVERLOADED), "Too many large values were requested at once; this operation was not executed."
)
_OF_ONE_KEY: Final = (Put, Delete, Cas, Get)  # an inline union would be rebuilt on every use
BATCH_TOO_LARGE: Final = Failure(
    int(Code.TOO_LARGE), "The values that this batch reads are too large for one response."
)


class Executor:
    """Executes operations on the store under the rules of one descriptor. Knows nothing of sessions."""

    __slots__ = (
        "_fresh_bytes_before",
        "_limits",
        "_revision_before",
        "_store",
        "_undo",
        "budget",
        "changes",
        "end",
        "fresh_bytes",
        "prefix",
        "revision",
        "start",
        "uncounted",
    )

    def __init__(self, store: ShardData, descriptor: ShardDescriptor, limits: StateLimits, revision: int) -> None:
        self._store = store
        self._limits = limits
        self.revision = revision
        self.uncounted = revision  # revision minus the writes executed here; for statistics only
        self._revision_before = revision  # at the start of the entry
        self._undo: list[tuple[bytes, Held]] = []  # this entry's changes, in order
        self.fresh_bytes = self._fresh_bytes_before = 0  # approximate size of records not yet handed to a flush
        self.budget = limits.result_bytes_max  # value bytes left for this entry's results
        self.changes = 0  # keys written or deleted by the last entry
        self.follow(descriptor)

    def follow(self, descriptor: ShardDescriptor) -> None:
        """Adopt the descriptor's key range."""
        assert descriptor.start < descriptor.end
        assert descriptor.start.startswith(keyspace_prefix(descriptor.keyspace))
        self.prefix = keyspace_prefix(descriptor.keyspace)
        self.start = descriptor.start
        self.end = descriptor.end

    def raise_revision(self, revision: int) -> None:
        """Skip ahead for a restore or merge. The skipped revisions are not writes."""
        if revision > self.revision:
            self.uncounted += revision - self.revision
            self.revision = revision

    def begin_entry(self) -> None:
        assert not self._undo
        self._revision_before = self.revision
        self._fresh_bytes_before = self.fresh_bytes
        self.budget = self._limits.result_bytes_max

    def end_entry(self) -> None:
        self.changes = len(self._undo)
        self._undo.clear()

    def roll_back(self) -> None:
        """Restore the state at `begin_entry`."""
        for key, held in reversed(self._undo):
            self._store.undo(key, held)
        self._undo.clear()
        self.revision = self._revision_before
        self.fresh_bytes = self._fresh_bytes_before

    def covers_all(self, operations: Sequence[Mutation | Get | Scan]) -> bool:
        """Whether `covers` holds for every operation."""
        keys = [operation.key for operation in operations if isinstance(operation, _OF_ONE_KEY)]
        if keys and len(keys) == len(operations):  # the common case; 7x faster
            return self.start <= self.prefix + min(keys) and self.prefix + max(keys) < self.end
        return all(map(self.covers, operations))

    def covers(self, operation: Mutation | Get | Scan) -> bool:
        """Every key and range of the operation lies in the shard."""
        match operation:
            case Batch():
                prefix, start, end = self.prefix, self.start, self.end
                return all(start <= prefix + inner.key < end for inner in operation.operations)
            case DeleteRange() | Scan():
                start, end = self.bounds(operation.start, operation.end)
                return self.start <= start <= end <= self.end
            case Restore():
                keys = (operation.key, *[item.key for item in operation.records])
                return all(self.start <= self.prefix + key < self.end for key in keys)
            case _:
                return self.start <= self.prefix + operation.key < self.end

    def bounds(self, start: bytes, end: bytes) -> tuple[bytes, bytes]:
        """Convert a range of user keys to full keys."""
        return self.prefix + start, self.prefix + end if end else self.end

    def execute(self, operation: Mutation) -> Result:
        """Execute the operation or return a Failure. Requires `covers`."""
        match operation:
            case Put():
                return self.put(self.prefix + operation.key, operation.value)
            case Delete():
                return self._delete(operation)
            case Cas():
                return self._cas(operation)
            case Batch():
                return self._batch(operation)
            case DeleteRange():
                return self._delete_range(operation)
            case Restore():
                return self._restore(operation)

    def put(self, key: bytes, value: bytes) -> int:
        """Write a full key, which must be in the shard. This is the hot path."""
        self.revision = revision = self.revision + 1
        self._note(key, value, self._store.put_blind(key, value, revision))
        return revision

    def _note(self, key: bytes, value: bytes, held: Held) -> None:
        """Account for a put; `held` is the store's undo record."""
        self._undo.append((key, held))
        if held is ABSENT:
            self.fresh_bytes += len(key) + len(value)

    def _remove(self, key: bytes) -> None:
        self._undo.append((key, self._store.delete(key)))

    def _delete(self, operation: Delete) -> int:
        key = self.prefix + operation.key
        if self._store.get(key) is None:
            return 0
        self._remove(key)
        self.revision += 1
        return self.revision

    def _cas(self, operation: Cas) -> Result:
        if self.budget <= 0:
            return ANSWERS_TOO_LARGE
        key = self.prefix + operation.key
        old = self._store.get(key)
        if not _holds(operation, old):
            self.budget -= len(old.value) if old is not None else 0
            return Mismatch(0, old)
        if operation.value is not None:
            self.revision = revision = self.revision + 1
            record = BlindPut(operation.value, revision, revision, 1).on(old)
            self._note(key, record.value, self._store.put(key, record))
            return revision
        if old is None:
            return 0
        self._remove(key)
        self.revision += 1
        return self.revision

    def _batch(self, operation: Batch) -> Result:
        if self.budget <= 0:
            return ANSWERS_TOO_LARGE
        reads = self._batch_reads(operation)
        if not isinstance(reads, list):
            return reads
        revision = self.revision + 1  # of the batch, if it changes anything
        results: list[int | Found | None] = []
        changed = False
        for inner in operation.operations:
            if isinstance(inner, Get):
                results.append(reads[len(results)])
                continue
            key = self.prefix + inner.key
            value = None if isinstance(inner, Delete) else inner.value
            if value is not None:
                self._note(key, value, self._store.put_blind(key, value, revision))
            elif self._store.get(key) is not None:
                self._remove(key)
            else:
                results.append(0)
                continue
            changed = True
            results.append(revision)
        if changed:
            self.revision = revision
        return BatchDone(revision if changed else 0, results)

    def _batch_reads(self, operation: Batch) -> list[Found | None] | Mismatch | Failure:
        """Return the Get results by batch position, or the reason to reject the batch: the first failed condition, or
        values too large for a response."""
        reads: list[Found | None] = []
        budget = self.budget
        for place, inner in enumerate(operation.operations):
            current = None
            if isinstance(inner, Cas):
                old = self._store.get(self.prefix + inner.key)
                if not _holds(inner, old):
                    self.budget -= len(old.value) if old is not None else 0
                    return Mismatch(place, old)
            elif isinstance(inner, Get):
                current = self._store.get(self.prefix + inner.key)
                budget -= len(current.value) if current is not None else 0
                if budget < 0:
                    alone = self.budget == self._limits.result_bytes_max
                    return BATCH_TOO_LARGE if alone else ANSWERS_TOO_LARGE
            reads.append(current)
        self.budget = budget
        return reads

    def _delete_range(self, operation: DeleteRange) -> RangeDeleted:
        """Stops at the limit, or once it has read delete_range_bytes_max.

        The bytes are counted here, not by the store: where the command stops is part of the replicated result.
        """
        start, end = self.bounds(operation.start, operation.end)
        bytes_max = self._limits.delete_range_bytes_max
        deleted = 0
        bytes_read = 0
        cursor: bytes | None = None
        more = start < end
        while more and deleted < operation.limit and bytes_read < bytes_max:
            limit = operation.limit - deleted
            pairs, more = self._store.scan(start, end, limit=limit, bytes_max=bytes_max - bytes_read)
            assert pairs or not more
            for place, (key, record) in enumerate(pairs):
                self._remove(key)
                deleted += 1
                bytes_read += len(key) + len(record.value)
                if bytes_read >= bytes_max:
                    more = more or place + 1 < len(pairs)
                    break
            if pairs:
                cursor = next_key(key[KEYSPACE_PREFIX_BYTES:])
                if cursor is None:
                    break
                start = self.prefix + cursor
        if deleted:
            self.revision += 1
        return RangeDeleted(deleted, self.revision if deleted else 0, cursor if more else None)

    def _restore(self, operation: Restore) -> Restored:
        for item in operation.records:
            key = self.prefix + item.key
            old = self._store.get(key)
            if old is not None and old.mod_revision >= item.mod_revision:
                continue
            record = Record(item.value, item.mod_revision, item.create_revision, item.version)
            self._note(key, item.value, self._store.put(key, record))
        self.raise_revision(operation.revision)
        self.uncounted -= 1  # counts as one write, like a batch
        end = self.end[KEYSPACE_PREFIX_BYTES:] if self.end.startswith(self.prefix) else b""
        return Restored(self.revision, end)


def _holds(operation: Cas, old: Record | None) -> bool:
    """Evaluate the condition. It is false without a revision or expected value, which staging rejects."""
    if operation.revision is not None:
        return (0 if old is None else old.mod_revision) == operation.revision
    return old is not None and operation.expected is not None and old.value == operation.expected
