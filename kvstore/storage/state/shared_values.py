"""Stores a large value once, although its record and two changes in the history contain it.

The value is stored under a name when the history block of the put is. That block, the record, and later the block of
the change that replaces the record are stored *reduced* (storage/reduced.py): they only name the value.
The value is deleted with the last of them. All this is local to the file: readers and snapshots get whole records.

Invariant: a value's count is the number of times that stored records name it. It is stored only if it is not 1,
           in one record with those of the values that were written at about the same revision.
Invariant: damage can leave a count too high, but never too low. `recount` corrects it.
Invariant: an expanded record ends with the checksum of the original, so a wrong value is detected like any damage.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import groupby, repeat

import lmdb
import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, KIB
from kvstore.operations import Change
from kvstore.storage import records, reduced
from kvstore.storage.errors import FileDamaged
from kvstore.storage.inventory.blocks import Layout, Pair
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer
from kvstore.storage.keys import COUNTS, DATA, VALUE, counts_key
from kvstore.storage.planes import without_plane
from kvstore.storage.protocol import Record
from kvstore.storage.reduced import MARK, Reduced
from kvstore.storage.state.long_keys import iterate, locate

SHARED_BYTES_MIN = 3 * KIB  # a value takes a whole page by itself, so sharing a smaller one would save little
BRIEF_FACTOR = 3
"""A version that is replaced before its flush never reaches its record, so sharing saves less. It must be this many
times larger to be worth the CPU time."""
RECOUNTED_AT_ONCE = 500_000  # names in memory; each such part of them costs one reading of the file
_SOUGHT_BYTES = 32  # of a value, to find it in its block

_decode_block = msgspec.msgpack.Decoder(list[Change]).decode

Checkpoint = Callable[[], None]


def expand(txn: Reader, stored: bytes, raw: bytes) -> bytes:
    """The whole record. `stored` is the undivided key. Raises DamagedRecord.

    The caller verifies its checksum, which covers the values too. So they need no comparison with the inventory.
    """
    if not (raw.startswith(MARK) and stored.startswith(DATA)):
        return raw
    if (record := reduced.decode(raw)) is None:
        raise _damaged(stored, "is malformed")
    parts: list[bytes] = []
    for piece, name in zip(record.pieces, record.names, strict=False):
        try:
            value = txn.txn.get(VALUE + name)
        except lmdb.BadValsizeError:
            raise _damaged(stored, "is malformed") from None
        except lmdb.Error as error:
            raise txn.layout.broken(error) from error
        if value is None:
            raise _damaged(stored, "has lost a value")
        parts += piece, value[: -records.CRC_BYTES]
    parts.append(record.pieces[-1])
    return b"".join(parts)


def _damaged(stored: bytes, how: str) -> DamagedRecord:
    return DamagedRecord(f"the data record {stored!r} {how}", data_key=without_plane(stored[len(DATA) :]))


class StateWriter(Writer):
    """Counts the names in each record that it stores, replaces or deletes. Call `store_counts` before the commit."""

    __slots__ = ("_has_values", "count_changes")

    def __init__(self, txn: lmdb.Transaction[bytes], layout: Layout, listed_to: bytes) -> None:
        super().__init__(txn, layout, listed_to)
        self._has_values = any(self.stored(COUNTS, prefix_end(VALUE), values=False))
        self.count_changes: defaultdict[bytes, int] = defaultdict(int)

    def put(self, key: bytes, raw: bytes) -> None:
        if self._has_values:
            self._count([(key, raw)])
        super().put(key, raw)

    def put_sealed(self, keys: list[bytes], raws: list[bytes]) -> None:
        if self._has_values:
            self._count(zip(keys, raws, strict=True))
        super().put_sealed(keys, raws)

    def delete(self, key: bytes) -> None:
        if self._has_values:
            self._count([(key, b"")])
        super().delete(key)

    def delete_all(self, keys: list[bytes]) -> None:
        if self._has_values:
            self._count(zip(keys, repeat(b"")))
        super().delete_all(keys)

    def _count(self, pairs: Iterable[Pair]) -> None:
        changes, unverified = self.count_changes, self.txn.get
        for place, new in pairs:
            old = unverified(place)
            # A damaged or stale record releases nothing, since its names may have been released before.
            if old and old.startswith(MARK) and (record := reduced.parse(place, old)) and self.agrees(place):
                for name in record.names:
                    changes[name] -= 1
            if new.startswith(MARK) and (record := reduced.decode(new)):
                for name in record.names:
                    changes[name] += 1

    def _is_sound(self, key: bytes) -> bool:
        return self.agrees(key) and records.is_sound(key, self.txn.get(key) or b"")

    # -- reducing; the caller must store the result in this transaction

    def reduced_block(
        self,
        stored: bytes,
        whole: bytes,
        bytes_min: int,
        checkpoint: Checkpoint,
        *,
        is_brief: Callable[[Change], bool] = lambda change: False,
        verifies: bool = False,
    ) -> bytes:
        """Store a history block's new values of `bytes_min` or more; see also BRIEF_FACTOR.

        A value can have the right bytes and still count as damaged. A rebuild `verifies`, so that it never names such
        a value, and needs no further one. A flush saves that time.
        """
        changes, brief_max = _changes_of(records.data_value(whole), bytes_min), BRIEF_FACTOR * bytes_min
        stay = [one.record is not None and len(one.record.value) < brief_max and is_brief(one) for one in changes]
        if all(stay):
            return whole
        pieces: list[bytes] = []
        names: list[bytes] = []
        at = taken = 0
        for change, stays in zip(changes, stay, strict=True):
            for found in change.record, change.previous:  # the order of their encoding
                if found is None or len(value := found.value) < bytes_min:
                    continue
                # MessagePack puts the length first. A wrong match only leaves values in their block.
                at = whole.find(bytes((len(value) & 0xFF,)) + value[:_SOUGHT_BYTES], at) + 1 or len(whole)
                if not whole.startswith(value, at):
                    continue
                start, at, is_new = at, at + len(value), found is change.record
                if is_new and stays:
                    continue
                name = reduced.name_of(change.key, found.mod_revision, value)
                if self._shares(name, value, may_add=is_new) and (not verifies or self._is_sound(VALUE + name)):
                    pieces.append(whole[taken:start])
                    names.append(name)
                    taken = at
            checkpoint()
        return reduced.encode(stored, Reduced(len(whole), [*pieces, whole[taken:]], names)) if names else whole

    def reduced_record(self, place: bytes, key: bytes, record: Record, whole: bytes) -> bytes:
        """The record of this full key is reduced only if history has stored its value."""
        value, end = record.value, len(whole) - records.CRC_BYTES
        if self._has_values:
            name = reduced.name_of(key[KEYSPACE_PREFIX_BYTES:], record.mod_revision, value)
            if self._shares(name, value, may_add=False):
                return reduced.encode(place, Reduced(len(whole), [whole[: end - len(value)], whole[end:]], [name]))
        return whole

    def _shares(self, name: bytes, value: bytes, *, may_add: bool) -> bool:
        """Whether this value is stored under the name. A lost value keeps its name, which records may still hold."""
        key = VALUE + name
        if (raw := self.txn.get(key)) is not None:
            return len(raw) == len(value) + records.CRC_BYTES and raw.startswith(value)
        if not (may_add and self.agrees(key)):
            return False
        super().put(key, records.seal(key, value))
        self.count_changes[name] -= 1  # no stored count means 1, but nothing names it yet
        self._has_values = True
        return True

    # -- counts

    def store_counts(self, checkpoint: Checkpoint) -> None:
        changes = self.count_changes
        for key, names in groupby(sorted(filter(changes.get, changes)), counts_key):
            if (stored := self.counts_in(key)) is None:
                self.mark_damaged(key)  # it now lacks changes, even if the disk can read it again later
            else:
                self.set_counts(key, stored, {name: stored.get(name, 1) + changes[name] for name in names}, checkpoint)

    def counts_in(self, key: bytes) -> dict[bytes, int] | None:
        """None if the record is damaged."""
        try:
            raw = self.get(key)
            return {} if raw is None else records.decode_struct(key, raw, dict[bytes, int])
        except FileDamaged:
            raise
        except DamagedRecord:
            return None

    def set_counts(
        self, key: bytes, stored: dict[bytes, int] | None, counts: dict[bytes, int], checkpoint: Checkpoint
    ) -> None:
        """Change some counts in the record that holds `stored`, and delete the values that have none left."""
        for name, count in counts.items():
            if count < 1:
                super().delete(VALUE + name)
                checkpoint()
        kept = {name: count for name, count in ((stored or {}) | counts).items() if count > 1}
        if kept and kept != stored:
            super().put(key, records.encode_struct(key, kept))
        elif kept != stored:
            super().delete(key)
        checkpoint()


def _changes_of(block: memoryview, bytes_min: int) -> list[Change]:
    """Skips a block without large values, or of mostly small ones, to judge by its header (`array 16`)."""
    if len(block) < bytes_min or (block[0] == 0xDC and len(block) < int.from_bytes(block[1:3]) * bytes_min // 4):
        return []
    try:
        changes = _decode_block(block)
    except msgspec.DecodeError, UnicodeDecodeError:  # the store keeps any bytes; readers of history report them
        return []
    sizes = [len(found.value) for one in changes for found in (one.record, one.previous) if found is not None]
    return changes if max(sizes, default=0) >= bytes_min else []


def recount(txn: StateWriter, low: bytes, checkpoint: Checkpoint) -> bytes | None:
    """Correct the counts of the values from the name `low` on, and delete those that no record names. Return the name
    at which to continue, if there is one.

    It changes nothing while any record is damaged, since that record may name any value.
    """
    keys = txn.some_keys(VALUE + low, prefix_end(VALUE), RECOUNTED_AT_ONCE)
    high = None
    if len(keys) == RECOUNTED_AT_ONCE:  # values that are counted together must stay together
        high = prefix_end(counts_key(keys[-1].removeprefix(VALUE))).removeprefix(COUNTS)
        keys += txn.some_keys(keys[-1] + b"\0", VALUE + high, sys.maxsize)
    counts = {key.removeprefix(VALUE): 0 for key in keys}
    bounds = COUNTS + low, prefix_end(COUNTS) if high is None else COUNTS + high
    wanted: dict[bytes, dict[bytes, int]] = {key: {} for key in txn.some_keys(*bounds, sys.maxsize)}
    if not (counts or wanted) or not _count_names(txn, counts, checkpoint):
        return None
    for name, count in counts.items():
        wanted.setdefault(counts_key(name), {})[name] = count
    for key, own in wanted.items():
        stored = txn.counts_in(key)
        txn.set_counts(key, stored, dict.fromkeys(stored or (), 1) | own, checkpoint)
    return high


def _count_names(txn: Reader, counts: dict[bytes, int], checkpoint: Checkpoint) -> bool:
    """Add to each count how often the records have its name. Return whether they were all intact."""
    try:
        for stored, raw in iterate(txn, DATA, prefix_end(DATA)):
            record = reduced.parse(locate(stored), raw)
            if record is None:
                records.check(stored, raw)
            for name in record.names if record else ():
                if name in counts:
                    counts[name] += 1
            checkpoint()
    except FileDamaged:
        raise
    except DamagedRecord:
        return False
    return True
