"""Reads an increment: the keys of a range whose record, TTL or lease changed between two cuts.

The records come from the shard's history, so the work depends on the changes and not on the size of the shard. The
view includes unflushed changes, so no flush is forced.

Invariant: history, timers and leases all come from one view, taken in the same step as the shard's metadata.
Invariant: an increment has every change of its range, or is refused. It stays within CHANGES_BYTES_MAX by narrowing
           the range.
"""

from collections.abc import Callable, Iterator, Sequence

from kvstore.backup_format.frames import Attributes, LeaseGrant
from kvstore.base.errors import Compacted
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, MIB
from kvstore.operations.snapshots import Lifetime
from kvstore.server.multiraft.backup.piece_source import LeaseList, attributes_of, chunks_of
from kvstore.server.resources.long_work import Steps
from kvstore.server.state.change_log import PinnedChange, decode_pinned_block, is_lease_note
from kvstore.server.state.divided import stored_blocks
from kvstore.server.state.lease_records import key_lease
from kvstore.server.state.pins import PIN_LOST, keeps_cut
from kvstore.server.state.shard_meta import decode_meta
from kvstore.storage.keys import DATA
from kvstore.storage.planes import KEY_LEASES, LEASES, TIMERS, block_bounds
from kvstore.storage.protocol import Record, ShardImage, SnapshotHeader, StateStore
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import SLICE_RECORDS_MAX, Pair
from kvstore.storage.state.memtable import ENTRY_OVERHEAD_BYTES, MemTable

CHANGES_BYTES_MAX = 32 * MIB
CHANGES_PER_STEP = 256


class IncrementSource:
    """Has the methods of `PieceSource`, after `load`. Must be closed. All keys here are full keys."""

    def __init__(
        self,
        store: StateStore,
        image: ShardImage,
        bounds: tuple[bytes, bytes],
        remaining_ms: Callable[[Record], int],
        *,
        since: int,
        revision: int,
        pin: bytes,
    ) -> None:
        """`image` is the shard's current one, and `pin` is that of the cut at `since`. Raises Compacted."""
        self.image, self.meta = image, decode_meta(image.meta)
        self.start, self.end = bounds
        self.revision = revision
        history = self.meta.history
        start, end = (key[KEYSPACE_PREFIX_BYTES:] for key in bounds)
        if revision > self.meta.revision or history is None or not keeps_cut(history.pins, pin, start, end, since):
            raise Compacted(PIN_LOST.message)
        self._since, self._history = since, history
        self._remaining_ms = remaining_ms
        self._free = store.free
        self._blocks = [  # in the order of each key's changes
            (span.origin, max(span.after, since), span.upto)
            for span in history.spans
            if span.upto > since and overlap(start, end, span.start, span.end)
        ]
        planes = [(plane + self.start, plane + self.end) for plane in (TIMERS, LEASES, KEY_LEASES)]
        header = SnapshotHeader(self.meta.descriptor.id, image, *bounds)
        stored = [block_bounds(*blocks) for blocks in self._blocks + history.early_blocks()]
        self._view = store.open_view(header, sorted(planes + stored))
        self._changed = MemTable()  # the records at `revision`; None = deleted
        self._lifetimes: dict[bytes, Lifetime] = {}  # at `revision`, of those keys that have changed again
        self._leases = LeaseList()
        self._chunks = chunks_of(header.group, self._pairs())

    def load(self) -> Steps[None]:
        """Read the history. This may lower `end`."""
        for blocks in self._blocks:
            for block in stored_blocks(self._view.records, self._history, blocks, self._user_bounds):
                if block is None:
                    yield None
                    continue
                changes = decode_pinned_block(block[1])
                for first in range(0, len(changes), CHANGES_PER_STEP):
                    self._add(changes[first : first + CHANGES_PER_STEP])
                    yield None
                if self._changed.bytes > CHANGES_BYTES_MAX:
                    yield from self._narrow()
        self._changed.seal()

    def _user_bounds(self) -> tuple[bytes, bytes]:
        return self.start[KEYSPACE_PREFIX_BYTES:], self.end[KEYSPACE_PREFIX_BYTES:]

    def _add(self, changes: list[PinnedChange]) -> None:
        prefix, start, end, changed = self.start[:KEYSPACE_PREFIX_BYTES], self.start, self.end, self._changed
        for change in changes:
            key, record = prefix + change.key, change.record
            if change.revision <= self._since or not start <= key < end:
                continue
            if change.revision <= self.revision:
                if record is None or record.mod_revision:
                    changed.put(key, record)
                elif change.previous is not None:  # the note of a TTL change
                    changed.put(key, change.previous)
            elif is_lease_note(change):
                self._leases.undo(key, change)
            elif key in changed.data:
                self._lifetimes.setdefault(key, change.lifetime)

    def _narrow(self) -> Steps[None]:
        """Keep the first keys, and at least one."""
        changed, size = self._changed, 0
        changed.seal()
        for keys in changed.ordered_chunks(CHANGES_PER_STEP):
            for key in keys:
                if size > CHANGES_BYTES_MAX * 3 // 4:
                    changed.forget_range(key, self.end)
                    self.end = key
                    return
                record = changed.data[key]
                size += ENTRY_OVERHEAD_BYTES + len(key) + (len(record.value) if isinstance(record, Record) else 0)
            yield None

    def _pairs(self) -> Iterator[Pair]:
        for keys in self._changed.ordered_chunks(SLICE_RECORDS_MAX):
            for key in keys:
                record, stored = self._changed.data[key], DATA + key
                yield stored, encode_data(stored, record) if isinstance(record, Record) else b""

    def chunk(self, number: int) -> bytes | None:
        """Chunks must be read in order."""
        return next(self._chunks, None)

    def attributes(self, keys: Sequence[bytes]) -> Attributes | None:
        timers, leases = self.meta.timers, self.meta.leases
        timed = timers is not None and bool(timers.elapsed)
        leased = leases is not None and (leases.attached > 0 or leases.uncounted)
        if not (timed or leased or self._lifetimes):
            return None
        return attributes_of([self._lifetime(key.removeprefix(DATA), timed=timed, leased=leased) for key in keys])

    def _lifetime(self, key: bytes, *, timed: bool, leased: bool) -> Lifetime:
        if self._changed.data[key] is None:
            return 0, 0
        if (recorded := self._lifetimes.get(key)) is not None:
            return recorded
        if leased and (attachment := self._view.get(KEY_LEASES + key)) is not None:
            return 0, key_lease(attachment).lease
        timer = self._view.get(TIMERS + key) if timed else None
        return 0 if timer is None else self._remaining_ms(timer), 0

    def leases(self) -> Iterator[list[LeaseGrant]]:
        return self._leases.steps(self._view.records, self.start, self.end)

    def close(self) -> None:
        self._view.close()
        self._free(self._changed.dismantle())
