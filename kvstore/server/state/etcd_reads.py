"""Serves the reads of an etcd keyspace: Range, Describe, and transactions without writes.

Invariant: a Ranged accounts for exactly the keys before its cursor, so the parts of one revision add up.
Invariant: a frame's work and results are bounded. Reads beyond its budget get OVERLOADED, but never the first.
Invariant: one Range takes about one slice.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Protocol

from msgspec.structs import replace

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, KIB, SCAN_BYTES_MAX
from kvstore.operations import Failure, Found, Result
from kvstore.operations.etcd import Described, EtcdRead, KeyValue, NestedTxn, Range, Ranged
from kvstore.operations.etcd_selection import in_key_order, select
from kvstore.operations.snapshots import ScanAt
from kvstore.server.state.apply import ANSWERS_TOO_LARGE, Executor
from kvstore.server.state.etcd_refusals import WRONG_KEYSPACE, unreadable
from kvstore.server.state.history import History
from kvstore.server.state.history_reads import HistoryReader
from kvstore.server.state.lease_records import key_lease
from kvstore.server.state.nested import NestedEvaluation
from kvstore.server.state.overlay import Overlay, Replaced
from kvstore.server.state.past_scan import overlay_at, page_at
from kvstore.server.state.reads import next_key
from kvstore.storage.planes import KEY_LEASES

PAGE_KEYS = 256  # records that one Range decodes
PAGE_BYTES = 384 * KIB
_LAST_PART_FACTOR = 2  # so that a page of 500, as Kubernetes reads them, is one part and needs no history
COUNT_KEYS = 2_048  # further keys that it examines for its count
_CHANGED_KEY_WORK = 4  # looking up a key that changed after the revision takes as long as examining this many
_GET_STEP_KEYS = 8  # loaded before their size is known
_RECORD_COST = 512  # of the frame's budget, besides the key and the value
_COUNT_COST = 128
_PAGE_COST = 256 * _RECORD_COST  # the least for a step that ends early, since it may have skipped many deleted keys


class ShardPosition(Protocol):
    """The part of `shard.ShardState` that Describe reports."""

    applied_index: int

    @property
    def data_bytes(self) -> int: ...


def are_gets(operations: Sequence[object]) -> bool:
    """Whether each reads one key at the current revision."""
    return all([type(one) is Range and not one.revision and one.end == one.start + b"\0" for one in operations])


class EtcdReader:
    """Serves one frame, in one synchronous step between entries. Its methods raise DamagedRecord."""

    __slots__ = ("_executor", "_history", "_past", "_progress")

    def __init__(self, executor: Executor, history: History, progress: ShardPosition) -> None:
        self._executor = executor
        self._history = history
        self._progress = progress
        self._past: HistoryReader | None = None
        executor.begin_reads()

    def read(self, read: EtcdRead) -> Result:
        executor, history = self._executor, self._history
        if executor.settings is None or not executor.settings.etcd:
            return WRONG_KEYSPACE
        if type(read) is Range:
            return self._range(read)
        if type(read) is NestedTxn:
            return NestedEvaluation(executor, history, read).evaluate()[0]
        size, index = self._progress.data_bytes, self._progress.applied_index
        return Described(executor.revision, history.compacted_revision, size, history.size, index)

    def read_keys(self, reads: Sequence[Range]) -> list[Result]:
        """Serve reads that satisfy `are_gets`, through the store's cache."""
        executor = self._executor
        if executor.settings is None or not executor.settings.etcd:
            return [WRONG_KEYSPACE] * len(reads)
        prefix, revision = executor.prefix, executor.revision
        results: list[Result] = []
        while executor.budget > 0 and (step := reads[len(results) : len(results) + _GET_STEP_KEYS]):
            for read, record in zip(step, executor.store.get_many([prefix + one.start for one in step]), strict=True):
                results.append(self._one_key(read, record, revision) if executor.budget > 0 else ANSWERS_TOO_LARGE)
        return results + [ANSWERS_TOO_LARGE] * (len(reads) - len(results))

    def _range(self, read: Range) -> Ranged | Failure:
        executor, start = self._executor, read.start
        current = executor.revision
        if executor.budget <= 0:
            return ANSWERS_TOO_LARGE
        if read.revision and (refused := unreadable(read.revision, current, self._history)):
            return refused
        revision = read.revision or current
        if read.end == start + b"\0":
            record = executor.store.get(executor.prefix + start)
            if revision == current or (record is not None and record.mod_revision <= revision):
                return self._one_key(read, record, current)
        if read.end and start >= read.end:
            return Ranged(current, [], 0)
        overlay = None
        if revision < current:
            self._past = self._past or HistoryReader(executor.store, self._history, executor.prefix, current)
            if (overlay := overlay_at(revision, start, executor, self._past, reverse=False)) is None:
                return Ranged(current, [], 0, False, start)
        ranged = self._part(read, overlay)
        if ranged.cursor is not None:
            executor.spend(_PAGE_COST)
        return ranged

    def _one_key(self, read: Range, record: Found | None, current: int) -> Ranged:
        if record is None:
            return Ranged(current, [], 0)
        executor = self._executor
        executor.spend(KEYSPACE_PREFIX_BYTES + len(read.start) + len(record.value))
        lease = executor.lease_of(read.start) if executor.leases.has_keys else 0
        items = [KeyValue(read.start, record.value, record.mod_revision, record.create_revision, record.version, lease)]
        if read.keys_only or read.count_only or read.filters:
            items, _ = select(read, items)
        return Ranged(current, items, 1)

    def _part(self, read: Range, overlay: Overlay | None) -> Ranged:
        revision = self._executor.revision
        if read.count_only:
            count, cursor = self._count(read.start, read.end, overlay)
            return Ranged(revision, [], count, False, cursor)
        stops = read.limit > 0 and in_key_order(read)
        if stops and read.limit < _LAST_PART_FACTOR * PAGE_KEYS:
            items, cursor = self._page(read, read.limit + 1, _LAST_PART_FACTOR * PAGE_BYTES, overlay)
        else:
            items, cursor = self._page(read, PAGE_KEYS, PAGE_BYTES, overlay)
        count, size = len(items), sum([len(one.key) + len(one.value) for one in items])
        self._executor.spend(_RECORD_COST * count + size)
        items, more = select(read, items)
        rest, cursor = 0, _within(cursor, read.end)
        if stops and more and cursor is not None:
            rest, cursor = self._count(cursor, read.end, overlay) if read.counted else (0, None)
        selected = self._with_leases(items, {} if overlay is None else overlay.replaced)
        return Ranged(revision, selected, count + rest, more, cursor)

    def _page(
        self, read: Range, limit: int, bytes_max: int, overlay: Overlay | None
    ) -> tuple[list[KeyValue], bytes | None]:
        """The first records of the range, without their leases, and a cursor."""
        executor = self._executor
        if overlay is not None:
            scan = ScanAt(0, read.start, read.end, limit, bytes_max=bytes_max, revision=read.revision)
            page = page_at(scan, (read.start, read.end), executor, overlay)
            items = [
                KeyValue(one.key, one.value, one.mod_revision, one.create_revision, one.version) for one in page.items
            ]
            return items, page.cursor
        pairs, last = executor.store.page(*executor.bounds(read.start, read.end), limit=limit, bytes_max=bytes_max)
        items = [
            KeyValue(key[KEYSPACE_PREFIX_BYTES:], one.value, one.mod_revision, one.create_revision, one.version)
            for key, one in pairs
        ]
        return items, None if last is None else next_key(last[KEYSPACE_PREFIX_BYTES:], executor.key_bytes_max)

    def _count(self, start: bytes, end: bytes, overlay: Overlay | None) -> tuple[int, bytes | None]:
        """The number of keys from `start` up to a cursor, and that cursor."""
        executor = self._executor
        window = (start, end) if overlay is None else overlap(start, end, overlay.start, overlay.end)
        if window is None:
            return 0, start
        start, upto = window
        changed = [] if overlay is None else overlay.keys(start, upto)
        if len(changed) > (changed_max := max(1, COUNT_KEYS // _CHANGED_KEY_WORK)):
            upto, changed = changed[changed_max], changed[:changed_max]
        count, work, cursor = executor.store.count(*executor.bounds(start, upto), limit=COUNT_KEYS)
        if cursor is not None:
            upto = cursor[KEYSPACE_PREFIX_BYTES:]
            changed = changed[: bisect_left(changed, upto)]
        if overlay is not None:
            for key in changed:
                count += (overlay.replaced[key].record is not None) - executor.store.exists(executor.prefix + key)
        executor.spend(_COUNT_COST * (work + _CHANGED_KEY_WORK * len(changed)))
        return count, _within(upto or None, end)

    def _with_leases(self, items: list[KeyValue], replaced: Mapping[bytes, Replaced]) -> list[KeyValue]:
        leases = self._leases([one.key for one in items]) if items and self._executor.leases.has_keys else {}
        if replaced:
            leases.update({one.key: replaced[one.key].lease for one in items if one.key in replaced})
        if not leases:
            return items
        return [replace(one, lease=lease) if (lease := leases.get(one.key)) else one for one in items]

    def _leases(self, keys: list[bytes]) -> dict[bytes, int]:
        """The current leases of neighbouring keys. One scan usually replaces a lookup per key."""
        plane = KEY_LEASES + self._executor.prefix
        pairs, last = self._executor.store.page(
            plane + min(keys), plane + max(keys) + b"\0", limit=len(keys), bytes_max=SCAN_BYTES_MAX
        )
        leases = {key[len(plane) :]: key_lease(record).lease for key, record in pairs}
        if last is not None:
            leases.update({key: self._executor.lease_of(key) for key in keys if plane + key > last})
        return leases


def _within(cursor: bytes | None, end: bytes) -> bytes | None:
    return None if cursor is None or (end and cursor >= end) else cursor
