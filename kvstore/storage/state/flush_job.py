"""Flushes the frozen memtable in two phases.

    write     one transaction stores images, sessions and the changed records as a sorted, sequential *run*
    settle    bounded transactions move the run's records to their own keys

Scattered keys dirty about one 4 KiB page each. In a single transaction, LMDB would hold all those pages in memory and
never release it. The run makes the flush atomic and durable without that cost. Small flushes skip the run, and so do
history blocks, whose keys are sequential.

Invariant: while a run exists, LMDB alone is inconsistent: reads overlay the frozen table, and no snapshot starts.
Invariant: a run is settled before any other write; after a crash, at the next startup.
Invariant: a run holds no reduced record, because only stored records keep a shared value alive.
Invariant: settling is idempotent, because a run holds complete records.
Invariant: writing the run resolves the frozen table's blind puts (except over corrupt records), so reads stay correct
           while LMDB changes underneath.

Called by: state.store, on its writer thread and at startup.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, KIB
from kvstore.operations import Change
from kvstore.storage import records, reduced
from kvstore.storage.errors import FileDamaged
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.keys import DATA, RUN, run_key, session_prefix
from kvstore.storage.planes import (
    HISTORY,
    HISTORY_END,
    BlockRange,
    block_origin,
    block_ranges,
    in_ranges,
    without_plane,
)
from kvstore.storage.protocol import BlindPut, Record, ShardChange, ShardImage
from kvstore.storage.state import long_keys
from kvstore.storage.state.jobs import LARGE_VALUE_BYTES, STEP_KEYS, StateWork, drop_shard, put_image
from kvstore.storage.state.long_keys import HEAD_BYTES, locate
from kvstore.storage.state.memtable import MemTable
from kvstore.storage.state.shared_values import StateWriter, expand

SETTLED_AT_ONCE = 4_096
"""Keys settled per transaction, unless the node's memory allows fewer."""
SCATTERED_KEY_BYTES = 12 * KIB  # of dirty pages, if no two keys share one: its own, its inventory block's and a split
PART_BYTES = 64 * KIB  # a run is stored and read in parts of this size
IN_PLACE_BYTES = 2 * KIB  # larger records get their own pages anyway, so they bypass the run

Stored = tuple[bytes, bytes | None]
"""A key and record in stored form; None deletes the key."""

_AFTER_ALL_KEYS = b"\xff" * 512  # sorts after every valid key

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Stored]).decode


@dataclass(slots=True)
class FlushJob:
    """Writes the frozen table, images and sessions of all shards. `drop` lists merge sources to delete."""

    table: MemTable
    changes: Mapping[int, ShardChange]
    drop: Sequence[int]
    settled_at_once: int = SETTLED_AT_ONCE
    history: Sequence[Sequence[BlockRange]] = ()  # the blocks to write; the others are already compacted
    shared_bytes_min: int = sys.maxsize  # see `shared_values`
    images: dict[int, ShardImage] = field(default_factory=dict)  # as they were written
    damaged: list[bytes] = field(default_factory=list)  # full keys, see `StateStore.take_damaged`
    _is_durable: bool = False
    _grown: Counter[int] = field(default_factory=Counter)  # by shard: bytes of keys and values

    def run(self, work: StateWork) -> None:
        by_run = self.table.scattered_keys > self.settled_at_once
        if not self._is_durable:  # otherwise this is a retry after the map filled during settling
            self._write(work, by_run=by_run)
            self._is_durable = True
        if by_run:
            settle(work, at_once=self.settled_at_once)
        if self.table.frees_pages:
            # LMDB keeps the pages of the previous transaction. One more commit lets the next flush have them.
            with work.transaction(paced=False) as txn:
                txn.changed = True

    def _write(self, work: StateWork, *, by_run: bool) -> None:
        checkpoint = work.pacer.checkpoint
        self.damaged.clear()
        self._grown.clear()
        with work.transaction(paced=bool(self.table.data) or any(c.sessions for c in self.changes.values())) as txn:
            self._write_changes(txn, checkpoint, by_run=by_run)
            for group in self.drop:
                drop_shard(txn, group, checkpoint)
            for group, change in self.changes.items():
                self.images[group] = image = _grown_by(change.image, self._grown[group])
                put_image(txn, group, image)
                _write_sessions(txn, group, change.sessions, checkpoint)

    def _write_changes(self, txn: StateWriter, checkpoint: Callable[[], None], *, by_run: bool) -> None:
        self._write_blocks(txn, checkpoint)
        if by_run:
            self._write_run(txn, checkpoint)
            return
        for some in self._changed(txn):
            _put_all(txn, some)
            checkpoint()

    def _write_blocks(self, txn: StateWriter, checkpoint: Callable[[], None]) -> None:
        needed = block_ranges(chain.from_iterable(self.history))
        for keys in self.table.ordered_chunks(STEP_KEYS * 8, HISTORY, HISTORY_END):
            for key in keys:
                block = self.table.data.get(key)
                if type(block) is Record and in_ranges(key, needed):
                    stored = DATA + key
                    whole = records.encode_data(stored, block)
                    shard = self.changes.get(block_origin(key))
                    is_brief = partial(self._is_replaced, shard.start[:KEYSPACE_PREFIX_BYTES] if shard else b"")
                    raw = txn.reduced_block(stored, whole, self.shared_bytes_min, checkpoint, is_brief=is_brief)
                    txn.put(stored, raw)
                checkpoint()

    def _is_replaced(self, prefix: bytes, change: Change) -> bool:
        """Also true for the changes of a shard that has been merged away since."""
        record = self.table.data.get(prefix + change.key)
        return record is None or record.mod_revision != change.revision

    def _changed(self, txn: StateWriter) -> Iterator[list[Stored]]:
        """Yield data and plane changes in key order, in small batches, and count the growth of each shard's data."""
        data, grown, unverified = self.table.data, self._grown, txn.txn.get
        ranges = iter(sorted((one.start, one.end, group) for group, one in self.changes.items() if one.start < one.end))
        start, end, group = next(ranges, (_AFTER_ALL_KEYS, _AFTER_ALL_KEYS, 0))
        some: list[Stored] = []
        chunks = partial(self.table.ordered_chunks, STEP_KEYS * 8)
        for keys in chain(chunks(end=HISTORY), chunks(start=HISTORY_END)):
            for key in keys:
                if key not in data:
                    continue  # undone
                while key >= end:
                    start, end, group = next(ranges, (_AFTER_ALL_KEYS, _AFTER_ALL_KEYS, 0))
                stored = DATA + key
                place = stored if len(stored) <= HEAD_BYTES else locate(stored)
                record = data[key]
                if type(record) is BlindPut:
                    try:
                        old = txn.get(place)
                        below = None if old is None else records.decode_data(stored, expand(txn, stored, old))
                    except FileDamaged:
                        raise
                    except DamagedRecord:
                        self.damaged.append(without_plane(key))
                        if key < start or not self.changes[group].is_only_copy:
                            _store_unresolved(txn, key, record)
                            continue
                        old, record = unverified(place), record.on(None)  # not in `data`: it is not durable yet
                    else:
                        record = data[key] = record.on(below)
                else:
                    old = unverified(place)  # only its size matters
                raw = None if record is None else records.encode_data(stored, record)
                size = 0 if raw is None else len(raw)
                if key >= start:
                    old_size = len(old or b"")
                    if old and old >= reduced.MARK and (was := reduced.parse(place, old)):
                        old_size = was.size
                    grown[group] += records.data_bytes(key, size) - records.data_bytes(key, old_size)
                if size >= self.shared_bytes_min and record is not None and raw is not None:
                    raw = txn.reduced_record(place, key, record, raw)
                some.append((stored, raw))
                if len(some) >= STEP_KEYS or size >= LARGE_VALUE_BYTES:
                    yield some
                    some = []
        yield some

    def _write_run(self, txn: StateWriter, checkpoint: Callable[[], None]) -> None:
        part: list[Stored] = []
        number = size = 0
        for some in self._changed(txn):
            for stored, raw in some:
                if raw is not None and (len(raw) >= IN_PLACE_BYTES or raw.startswith(reduced.MARK)):
                    long_keys.put(txn, stored, raw)
                    continue
                part.append((stored, raw))
                size += len(stored) + len(raw or b"")
            if size >= PART_BYTES:
                _put_part(txn, number, part)
                number += 1
                part, size = [], 0
            checkpoint()
        _put_part(txn, number, part)


def _store_unresolved(txn: StateWriter, key: bytes, put: BlindPut) -> None:
    """Store a blind put as a damaged record, since its version depends on one that cannot be read.

    That record must go: a later repair of the file could find it intact, and it would then hide the put.
    """
    stored = DATA + key
    raw = records.encode_data(stored, put.on(None))
    long_keys.put(txn, stored, raw[:-1] + bytes((raw[-1] ^ 0xFF,)))
    txn.mark_damaged(locate(stored))


def _grown_by(image: ShardImage, grown: int) -> ShardImage:
    if image.data_bytes is None:
        return image
    return msgspec.structs.replace(image, data_bytes=image.data_bytes + grown)


def _put_part(txn: Writer, number: int, part: list[Stored]) -> None:
    key = run_key(number)
    txn.put(key, records.seal(key, _encode(part)))


def has_run(txn: Reader) -> bool:
    return txn.first_key(RUN, prefix_end(RUN)) is not None


def settle(work: StateWork, *, at_once: int = SETTLED_AT_ONCE) -> None:
    """Move the run's remaining records to their own keys. Raises DamagedRecord."""
    more = True
    while more:
        work.release_pages()
        with work.transaction(paced=True) as txn:
            more = _settle_some(txn, at_once, work.pacer.checkpoint)


def _settle_some(txn: Writer, count: int, checkpoint: Callable[[], None]) -> bool:
    """Settle about `count` keys and return whether more remain."""
    while count > 0:
        found = next(txn.pairs(RUN, prefix_end(RUN)), None)
        if found is None:
            return False
        key, sealed = found
        try:
            part = _decode(records.unseal(key, sealed))
        except msgspec.DecodeError as error:
            raise DamagedRecord(f"can't decode a stored flush run: {error}") from error
        for at in range(0, len(part), STEP_KEYS):
            _put_all(txn, part[at : at + STEP_KEYS])
            checkpoint()
        txn.delete(key)
        count -= max(len(part), sum([len(stored) for stored, _ in part]) // HEAD_BYTES)  # a page per trie level
    return has_run(txn)


def _put_all(txn: Writer, changes: Sequence[Stored]) -> None:
    """The keys are distinct, so their order does not matter."""
    plain: list[tuple[bytes, bytes]] = []
    for stored, raw in changes:
        if raw is None:
            long_keys.delete(txn, stored)
        elif len(stored) <= HEAD_BYTES:
            plain.append((stored, raw))
        else:
            long_keys.put(txn, stored, raw)
    txn.put_sealed(plain)


def _write_sessions(
    txn: Writer, group: int, sessions: Mapping[bytes, bytes | None], checkpoint: Callable[[], None]
) -> None:
    prefix = session_prefix(group)
    for number, (session, answers) in enumerate(sessions.items()):
        key = prefix + session
        if answers is None:
            txn.delete(key)
        else:
            txn.put(key, records.seal(key, answers))
        if number % STEP_KEYS == 0:
            checkpoint()
