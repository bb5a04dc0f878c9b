"""Stores a large value once, although its record and two changes in the history contain it.

The value is stored under a name when the history block of the put is. That block, the record, and later the block of
the change that replaces the record are stored *reduced* (storage/reduced.py): they only name the value.
The value is deleted with the last of them. All this is local to the file: readers and snapshots get whole records.

Invariant: a value's count is the number of times that stored records name it. It is stored only if it is not 1.
Invariant: damage can leave a count too high, but never too low. `recount` corrects it.
Invariant: an expanded record ends with the checksum of the original, so a wrong value is detected like any damage.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import lmdb
import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KIB
from kvstore.operations import Change
from kvstore.storage import records, reduced
from kvstore.storage.errors import FileDamaged
from kvstore.storage.inventory.blocks import Layout, Pair
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.keys import DATA, VALUE, count_key, value_key, value_name
from kvstore.storage.planes import without_plane
from kvstore.storage.protocol import Record
from kvstore.storage.reduced import MARK, Gap
from kvstore.storage.state.long_keys import iterate, locate

SHARED_BYTES_MIN = 2 * KIB  # from this size on, LMDB gives a value its own pages anyway
RECOUNTED_AT_ONCE = 500_000  # names in memory; each such part of them costs one reading of the file
_SOUGHT_BYTES = 32  # of a value, to find it in its block

_decode_block = msgspec.msgpack.Decoder(list[Change]).decode

Checkpoint = Callable[[], None]


def expand(txn: Reader, stored: bytes, raw: bytes) -> bytes:
    """The whole record, whose checksum the caller verifies. `stored` is the undivided key. Raises DamagedRecord."""
    if not reduced.is_reduced(stored, raw):
        return raw
    if (parsed := reduced.parse(locate(stored), raw)) is None:
        raise _damaged(stored, "does not match its checksum")
    parts: list[bytes | memoryview] = [parsed.pieces[0]]
    for name, piece in zip(parsed.names, parsed.pieces[1:], strict=True):
        try:
            value = txn.get(value_key(name))
        except FileDamaged:
            raise
        except DamagedRecord:
            value = None
        if value is None:
            raise _damaged(stored, "has a damaged value")
        parts += memoryview(value)[: -records.CRC_BYTES], piece
    return b"".join(parts)


def _damaged(stored: bytes, how: str) -> DamagedRecord:
    return DamagedRecord(f"the data record {stored!r} {how}", data_key=without_plane(stored[len(DATA) :]))


class StateWriter(Writer):
    """Counts the names in each record that it stores, replaces or deletes. Call `store_counts` before the commit."""

    __slots__ = ("_added", "_has_values", "count_changes")

    def __init__(self, txn: lmdb.Transaction[bytes], layout: Layout, listed_to: bytes) -> None:
        super().__init__(txn, layout, listed_to)
        self._has_values = any(self.stored(VALUE, prefix_end(VALUE), values=False))
        self._added: set[bytes] = set()  # names of the values that this transaction has stored
        self.count_changes: Counter[bytes] = Counter()

    def put(self, key: bytes, raw: bytes) -> None:
        if self._has_values:
            self._count(key, raw)
        super().put(key, raw)

    def put_sealed(self, pairs: Sequence[Pair]) -> None:
        if self._has_values:
            for key, raw in pairs:
                self._count(key, raw)
        super().put_sealed(pairs)

    def delete(self, key: bytes) -> None:
        if self._has_values:
            self._count(key, b"")
        super().delete(key)

    def _count(self, place: bytes, new: bytes) -> None:
        old = self.txn.get(place)
        # A damaged or stale record releases nothing, since its names may have been released before.
        if old and old.startswith(MARK) and (parsed := reduced.parse(place, old)) and self._is_intact(place):
            for name in parsed.names:
                self.count_changes[name] -= 1
        if new.startswith(MARK) and (parsed := reduced.parse(place, new)):
            for name in parsed.names:
                self.count_changes[name] += 1

    def _is_intact(self, key: bytes) -> bool:
        """Whether the inventory agrees with the key's record, or with its absence."""
        try:
            self.get(key)
        except FileDamaged:
            raise
        except DamagedRecord:
            return False
        return True

    # -- reducing; the caller must store the result in this transaction

    def reduced_block(self, stored: bytes, whole: bytes, bytes_min: int, checkpoint: Checkpoint) -> bytes:
        """Store a history block's new values of `bytes_min` or more."""
        gaps: list[Gap] = []
        at = 0
        for value, revision, is_new in _large_values(whole, bytes_min):
            # MessagePack puts the length first. A wrong match only leaves the value in its block.
            at = whole.find(bytes((len(value) & 0xFF,)) + value[:_SOUGHT_BYTES], at) + 1
            if not at:
                break
            name = reduced.name_of(revision, value)
            if whole.startswith(value, at) and (self._holds(name, value) or (is_new and self._add(name, value))):
                gaps.append(Gap(at, at + len(value), name))
                at += len(value)
            checkpoint()
        return reduced.reduce(stored, whole, gaps) if gaps else whole

    def reduced_record(self, place: bytes, record: Record, whole: bytes) -> bytes:
        """The record is reduced only if history has stored its value."""
        value, end = record.value, len(whole) - records.CRC_BYTES
        if self._has_values and self._holds(name := reduced.name_of(record.mod_revision, value), value):
            return reduced.reduce(place, whole, [Gap(end - len(value), end, name)])
        return whole

    def _holds(self, name: bytes, value: bytes) -> bool:
        raw = self.txn.get(value_key(name))
        return raw is not None and len(raw) == len(value) + records.CRC_BYTES and raw.startswith(value)

    def _add(self, name: bytes, value: bytes) -> bool:
        """Store the value unless the name is taken, if only by a lost value that other records still name."""
        key = value_key(name)
        if self.txn.get(key) is not None or not self._is_intact(key):
            return False
        super().put(key, records.seal(key, value))
        self._added.add(name)
        self._has_values = True
        return True

    # -- counts

    def store_counts(self, checkpoint: Checkpoint) -> None:
        for name, change in sorted(self.count_changes.items()):
            if change and (count := 0 if name in self._added else self.count_of(name)) is not None:
                self.set_count(name, count + change)
                checkpoint()

    def count_of(self, name: bytes) -> int | None:
        """None if it is damaged."""
        key = count_key(name)
        try:
            raw = self.get(key)
            return 1 if raw is None else records.decode_struct(key, raw, int)
        except FileDamaged:
            raise
        except DamagedRecord:
            return None

    def set_count(self, name: bytes, count: int) -> None:
        key = count_key(name)
        if count > 1:
            super().put(key, records.encode_struct(key, count))
        else:
            super().delete(key)
        if count < 1:
            super().delete(value_key(name))


def _large_values(whole: bytes, bytes_min: int) -> Iterator[tuple[bytes, int, bool]]:
    """(value, its revision, whether the change wrote it), in the order of the encoding."""
    block = records.data_value(whole)
    if len(block) < bytes_min or _are_mostly_small(block, bytes_min):
        return
    try:
        changes = _decode_block(block)
    except (msgspec.DecodeError, UnicodeDecodeError):  # the store keeps any bytes; readers of history report them
        return
    for change in changes:
        for found, is_new in (change.record, True), (change.previous, False):
            if found is not None and len(found.value) >= bytes_min:
                yield found.value, found.mod_revision, is_new


def _are_mostly_small(block: memoryview, bytes_min: int) -> bool:
    """Spares decoding a block of many small changes, by the length in its header (MessagePack's `array 16`)."""
    return block[0] == 0xDC and len(block) < int.from_bytes(block[1:3]) * bytes_min // 4


def recount(txn: StateWriter, low: bytes, checkpoint: Checkpoint) -> bytes | None:
    """Correct the counts of the values from the key `low` on, and delete those that no record names. Return the key at
    which to continue, if there is one.

    It changes nothing while any record is damaged, since that record may name any value.
    """
    counts = dict.fromkeys(map(value_name, txn.some_keys(low, prefix_end(VALUE), RECOUNTED_AT_ONCE)), 0)
    if not counts:
        return None
    try:
        for stored, raw in iterate(txn, DATA, prefix_end(DATA)):
            parsed = reduced.parse(locate(stored), raw)
            if parsed is None:
                records.check(stored, raw)
            for name in parsed.names if parsed else ():
                if name in counts:
                    counts[name] += 1
            checkpoint()
    except FileDamaged:
        raise
    except DamagedRecord:
        return None
    for name, count in counts.items():
        if count != txn.count_of(name):
            txn.set_count(name, count)
        checkpoint()
    return count_key(max(counts)) + b"\0"
