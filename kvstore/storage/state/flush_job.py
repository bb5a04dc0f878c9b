"""Flushes the frozen memtable in two phases.

    write     one transaction stores images, sessions and the changed records as a sorted, sequential *run*
    settle    bounded transactions move the run's records to their own keys

Scattered keys dirty about one 4 KiB page each. In a single transaction, LMDB would hold all those pages in memory and
never release it. The run makes the flush atomic and durable without that cost. Small flushes skip the run, and so does
whatever fills its own pages: history blocks, large records, and keys in a range that the file does not use yet.

Invariant: while a run exists, LMDB alone is inconsistent: reads overlay the frozen table, and no snapshot starts.
Invariant: a run is settled before any other write; after a crash, at the next startup.
Invariant: a run holds no reduced record, because only stored records keep a shared value alive.
Invariant: settling is idempotent, because a run holds complete records.
Invariant: writing the run resolves the frozen table's blind puts (except over corrupt records), so reads stay correct
           while LMDB changes underneath.

Called by: state.store, on its writer thread and at startup.
"""

import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, chain, compress, repeat
from operator import itemgetter, not_
from typing import cast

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
from kvstore.storage.protocol import BlindPut, Held, Record, ShardChange, ShardImage, value_bytes
from kvstore.storage.state import long_keys
from kvstore.storage.state.jobs import STEP_KEYS, StateWork, drop_shard, put_image
from kvstore.storage.state.long_keys import HEAD_BYTES, locate
from kvstore.storage.state.lookup import find
from kvstore.storage.state.memtable import MemTable
from kvstore.storage.state.shared_values import StateWriter

SETTLED_AT_ONCE = 4_096
"""Keys settled per transaction, unless the node's memory allows fewer."""
SCATTERED_KEY_BYTES = 12 * KIB  # of dirty pages, if no two keys share one: its own, its inventory block's and a split
ENCODED_KEYS_MAX = 8 * STEP_KEYS  # between checkpoints; encoding takes much less time than a search in LMDB
PART_BYTES = 64 * KIB  # a run is stored and read in parts of this size
IN_PLACE_BYTES = 2 * KIB  # larger records get their own pages anyway, so they bypass the run

Stored = tuple[bytes, bytes | None]
"""A key and record in stored form; None deletes the key. Those of a run are ascending."""

_AFTER_ALL_KEYS = b"\xff" * 512  # sorts after every valid key
_NO_SHARD = (_AFTER_ALL_KEYS, _AFTER_ALL_KEYS, 0)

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
        run = _Run(txn)
        for keys, held, group in self._steps():
            found = cast(list[Record | None], held)
            if BlindPut in map(type, held):
                keys, found = self._resolve(txn, keys, held, group, checkpoint)
            stored = list(map(DATA.__add__, keys))
            is_new = _fill_a_gap(txn, stored)
            if group is not None:
                self._grown[group] += sum(map(len, compress(keys, found))) + value_bytes(found)
                self._grown[group] -= 0 if is_new else _stored_bytes(txn, stored, checkpoint)
            raws = self._encode(txn, stored, found)
            if is_new:
                _store(txn, stored, raws)
            elif by_run:
                run.add(stored, raws)
            else:
                _store_in_steps(txn, stored, raws, checkpoint)
            checkpoint()
        run.end_part()

    def _write_blocks(self, txn: StateWriter, checkpoint: Callable[[], None]) -> None:
        needed = block_ranges(chain.from_iterable(self.history))
        for keys in self.table.ordered_chunks(ENCODED_KEYS_MAX, HISTORY, HISTORY_END):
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

    def _steps(self) -> Iterator[tuple[list[bytes], list[Held], int | None]]:
        """The changes of data and planes in key order, in short lists that each lie in one shard, or in none."""
        ranges = iter(sorted((one.start, one.end, group) for group, one in self.changes.items() if one.start < one.end))
        start, end, group = next(ranges, _NO_SHARD)
        chunks = partial(self.table.ordered_chunks, ENCODED_KEYS_MAX)
        for keys in chain(chunks(end=HISTORY), chunks(start=HISTORY_END)):
            held = list(map(self.table.data.__getitem__, keys))
            while keys:
                while keys[0] >= end:
                    start, end, group = next(ranges, _NO_SHARD)
                is_owned = keys[0] >= start
                count = _count_to(PART_BYTES, held[: bisect_left(keys, end if is_owned else start)])
                yield keys[:count], held[:count], group if is_owned else None
                del keys[:count], held[:count]

    def _resolve(
        self, txn: StateWriter, keys: list[bytes], held: list[Held], group: int | None, checkpoint: Callable[[], None]
    ) -> tuple[list[bytes], list[Record | None]]:
        """Resolve the blind puts. One that cannot be resolved is stored at once, and left out."""
        found: dict[bytes, Record | None] = {}
        for key, one in zip(keys, held, strict=True):
            if not isinstance(one, BlindPut):
                found[key] = one
                continue
            try:
                found[key] = self.table.data[key] = one.on(find(txn, key))
            except FileDamaged:
                raise
            except DamagedRecord:
                self.damaged.append(without_plane(key))
                if group is not None and self.changes[group].is_only_copy:
                    found[key] = one.on(None)  # not in the table: it is not durable yet
                else:
                    _store_unresolved(txn, key, one)
            checkpoint()
        return list(found), list(found.values())

    def _encode(self, txn: StateWriter, stored: list[bytes], found: list[Record | None]) -> list[bytes | None]:
        raws = records.encode_each(stored, found)
        if max(map(len, filter(None, raws)), default=0) >= self.shared_bytes_min:
            for at, (key, record, raw) in enumerate(zip(stored, found, raws, strict=True)):
                if record and raw and len(raw) >= self.shared_bytes_min:
                    raws[at] = txn.reduced_record(locate(key), key.removeprefix(DATA), record, raw)
        return raws


class _Run:
    """Stores the changes of one transaction in parts, for `settle`."""

    def __init__(self, txn: Writer) -> None:
        self._txn = txn
        self._part: list[Stored] = []
        self._number = self._size = 0

    def add(self, stored: list[bytes], raws: list[bytes | None]) -> None:
        present = list(filter(None, raws))
        if present and (max(map(len, present)) >= IN_PLACE_BYTES or max(present) >= reduced.MARK):
            waits = [not raw or (len(raw) < IN_PLACE_BYTES and raw < reduced.MARK) for raw in raws]
            in_place = list(map(not_, waits))
            _store(self._txn, list(compress(stored, in_place)), list(compress(raws, in_place)))
            stored, raws = list(compress(stored, waits)), list(compress(raws, waits))
        self._part += zip(stored, raws, strict=True)
        self._size += sum(map(len, stored)) + sum(map(len, filter(None, raws)))
        if self._size >= PART_BYTES:
            self.end_part()

    def end_part(self) -> None:
        if self._part:
            key = run_key(self._number)
            self._txn.put(key, records.seal(key, _encode(self._part)))
            self._part, self._number, self._size = [], self._number + 1, 0


def _count_to(size: int, held: list[Held]) -> int:
    """How many of the changes it takes for their values to reach this size, or all."""
    if value_bytes(held) <= size:
        return len(held)
    return bisect_left(list(accumulate([len(one.value) if one else 0 for one in held])), size) + 1


def _has_long_keys(stored: list[bytes]) -> bool:
    return max(map(len, stored), default=0) > HEAD_BYTES


def _fill_a_gap(txn: Reader, stored: list[bytes]) -> bool:
    """Whether the file has no record from the first to the last of these keys, so that they will share their pages."""
    if not stored or _has_long_keys(stored):
        return False
    return not any(txn.stored(stored[0], stored[-1] + b"\0", values=False))


def _stored_bytes(txn: Reader, stored: list[bytes], checkpoint: Callable[[], None]) -> int:
    """The size of the full keys and values that the file has for these keys. The records are not verified."""
    places = list(map(locate, stored)) if _has_long_keys(stored) else stored
    sizes: list[int] = []
    for at in range(0, len(places), STEP_KEYS):
        some = places[at : at + STEP_KEYS]
        olds = zip(some, map(txn.txn.get, some, repeat(b"")), strict=True)
        sizes += [len(old) if old < reduced.MARK else reduced.whole_size(place, old) for place, old in olds]
        checkpoint()
    return records.data_bytes(stored, sizes)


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
        stored = list(map(itemgetter(0), part))
        _store_in_steps(txn, stored, list(map(itemgetter(1), part)), checkpoint)
        txn.delete(key)
        count -= max(len(part), sum(map(len, stored)) // HEAD_BYTES)  # a page per trie level
    return has_run(txn)


def _store_in_steps(txn: Writer, stored: list[bytes], raws: list[bytes | None], checkpoint: Callable[[], None]) -> None:
    for at in range(0, len(stored), STEP_KEYS):
        _store(txn, stored[at : at + STEP_KEYS], raws[at : at + STEP_KEYS])
        checkpoint()


def _store(txn: Writer, stored: list[bytes], raws: list[bytes | None]) -> None:
    """The keys are ascending. None deletes one."""
    if _has_long_keys(stored):
        for key, raw in zip(stored, raws, strict=True):
            if raw is None:
                long_keys.delete(txn, key)
            else:
                long_keys.put(txn, key, raw)
        return
    if None in raws:
        txn.delete_all(list(compress(stored, map(not_, raws))))
    if present := list(filter(None, raws)):
        txn.put_sealed(list(compress(stored, raws)), present)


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
