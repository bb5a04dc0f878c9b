"""Reads records in one LMDB transaction, and compares each result with the inventory.

Invariant: a record, an absence or a run of keys is returned only if the inventory agrees, or does not list that range
           yet. The caller still verifies each record's own checksum.
Invariant: a shortcut can only accept a result. Whatever it does not accept is compared with the decoded block.
"""

from bisect import bisect_left
from collections.abc import Iterator
from heapq import merge
from itertools import groupby, islice, takewhile
from operator import itemgetter
from typing import Any
from zlib import crc32

import lmdb

from kvstore.base.key_ranges import prefix_end
from kvstore.storage import records
from kvstore.storage.inventory.blocks import (
    BOUND_BYTES_MAX,
    FINGERPRINT_SEED,
    HEADER,
    Block,
    Commit,
    Layout,
    Pair,
    difference,
    pack_crc,
)
from kvstore.storage.lmdb_env import DAMAGE_ERRORS

STEP_RECORDS = 16  # fetched from LMDB at once, after smaller first steps: records may be large
SMALL_STEP_BYTES = 16_384  # after a step of less, the next may be longer
SMALL_STEP_RECORDS = 64

_KEY, _RECORD = itemgetter(0), itemgetter(1)
_unpack_header = HEADER.unpack_from


class Reader:
    """All methods raise DamagedRecord if a record disagrees with the inventory, and FileDamaged for worse."""

    __slots__ = ("_cursor", "_prefix", "layout", "listed_to", "txn")

    def __init__(self, txn: lmdb.Transaction[bytes], layout: Layout, listed_to: bytes) -> None:
        self.txn = txn
        self.layout = layout
        self.listed_to = listed_to
        self._prefix = layout.prefix
        self._cursor = txn.cursor()

    @staticmethod
    def begin(env: lmdb.Environment, layout: Layout) -> Reader:
        """A read transaction, which the caller must `close`."""
        try:
            txn = env.begin()
        except DAMAGE_ERRORS as error:
            raise layout.broken(error) from error
        try:
            return Reader(txn, layout, last_commit(txn, layout, txn.id()).listed_to)
        except BaseException:
            txn.abort()
            raise

    def close(self) -> None:
        self.txn.abort()

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- single keys

    def get(self, key: bytes) -> bytes | None:
        cursor = self._cursor
        try:
            raw = self.txn.get(key)
            if len(key) < BOUND_BYTES_MAX and cursor.set_range(self._prefix + key + b"\0"):
                block = cursor.value()
                if _lacks(block, key) if raw is None else block.find(raw[-4:]) >= 0:
                    return raw
        except lmdb.Error as error:
            raise self.layout.broken(error) from error
        return self._compared(key, raw)

    def get_each(self, keys: list[bytes]) -> Iterator[bytes | None]:
        """`get` for ascending keys shorter than BOUND_BYTES_MAX. Neighbours share one search for their block."""
        get, cursor, prefix = self.txn.get, self._cursor, self._prefix
        block = high = b""
        try:
            for key in keys:
                raw = get(key)
                if key >= high and cursor.set_range(prefix + key + b"\0"):
                    high, block = cursor.key().removeprefix(prefix), cursor.value()
                if _lacks(block, key) if raw is None else block.find(raw[-4:]) >= 0:
                    yield raw
                else:
                    yield self._compared(key, raw)
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def _compared(self, key: bytes, raw: bytes | None) -> bytes | None:
        if key < self.listed_to and (how := difference(key, raw, self._block_of(key).checksum_of(key))):
            raise self.layout.differs(key, how)
        return raw

    def has(self, key: bytes) -> bool:
        """Unlike `get`, it does not copy the record."""
        cursor = self._cursor
        try:
            if (
                cursor.set_key(key)
                and len(key) < BOUND_BYTES_MAX
                and cursor.set_range(self._prefix + key + b"\0")
                and cursor.value().find(pack_crc(crc32(key, FINGERPRINT_SEED))) >= 0
            ):
                return True
        except lmdb.Error as error:
            raise self.layout.broken(error) from error
        return self.get(key) is not None

    # -- ranges, which must not include the inventory's own keys

    def is_empty(self, low: bytes, high: bytes) -> bool:
        """Whether LMDB and the inventory both have no key in [low, high). Raises only FileDamaged."""
        return not (any(self.stored(low, high, values=False)) or any(self.listed(low, high)))

    def first_key(self, low: bytes, high: bytes) -> bytes | None:
        return next((keys[0] for keys in self.keys(low, high, 1)), None)

    def keys(self, low: bytes, high: bytes, limit: int) -> Iterator[list[bytes]]:
        """The first `limit` keys of [low, high), in lists that are not empty."""
        if low >= high:
            return
        try:
            stored = self._seek(low, values=False)
            for block, first, last in self._spans(low, high, False):
                listed = block.keys[first : min(last, first + limit)]
                if (some := list(islice(stored, len(listed)))) != listed:
                    self._explain(listed, some, False)
                yield some
                if (limit := limit - len(some)) <= 0:
                    return
            for key in islice(stored, limit):
                if key >= high:
                    return
                self._explain_unlisted(key)
                yield [key]
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def pairs(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[Pair]:
        for some in self.steps(low, high, reverse=reverse):
            yield from some

    def steps(self, low: bytes, high: bytes, *, reverse: bool = False, limit: int = 1 << 62) -> Iterator[list[Pair]]:
        """The first `limit` pairs of [low, high) from one of its ends, in short lists that are not empty."""
        if low >= high:
            return
        if reverse and high > self.listed_to:
            for pair in islice(self._unlisted_backwards(low, high), limit):
                limit -= 1
                yield [pair]
            high = self.listed_to
            if low >= high or limit <= 0:
                return
        try:
            stored = self._seek_back(high) if reverse else self._seek(low)
            room = 1
            for block, first, last in self._spans(low, high, reverse):
                while first < last:
                    step = min(room, last - first, limit)
                    at = last - step if reverse else first
                    some = list(islice(stored, step))
                    size = self._compare_step(block, at, step, some[::-1] if reverse else some, reverse)
                    yield some
                    if (limit := limit - step) <= 0:
                        return
                    first, last = (first, at) if reverse else (at + step, last)
                    room = min(4 * room, SMALL_STEP_RECORDS if size < SMALL_STEP_BYTES else STEP_RECORDS)
            for pair in islice(stored, limit):
                if not low <= pair[0] < high:
                    return
                self._explain_unlisted(pair[0])
                yield [pair]
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def _unlisted_backwards(self, low: bytes, high: bytes) -> Iterator[Pair]:
        try:
            for pair in self._seek_back(high):
                if pair[0] < max(low, self.listed_to):
                    return
                yield pair
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def _compare_step(self, block: Block, at: int, count: int, some: list[Pair], reverse: bool) -> int:
        """Compare ascending pairs with `count` keys of the block, and return the size of their records."""
        if (keys := list(map(_KEY, some))) != block.keys[at : at + count]:
            self._explain(block.keys[at : at + count], keys, reverse)
        raws = list(map(_RECORD, some))
        if b"".join(map(records.own_checksum, raws)) != block.checksums[4 * at : 4 * (at + count)]:
            for place, (key, raw) in enumerate(some, at):
                if how := difference(key, raw, block.checksum_at(place)):
                    raise self.layout.differs(key, how)
        return sum(map(len, raws))

    def _explain(self, listed: list[bytes], stored: list[bytes], reverse: bool) -> None:
        """Raise for the first key that only one of the lists has."""
        key = (max if reverse else min)(set(listed) ^ set(stored), default=None)
        if key is None:
            raise self.layout.broken("its keys are out of order")
        raise self.layout.differs(key, "is missing" if key in listed else "is not in the inventory")

    def _explain_unlisted(self, key: bytes) -> None:
        if key < self.listed_to:
            raise self.layout.differs(key, "is not in the inventory")

    def every_key(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """The keys of [low, high) that LMDB or the inventory has, whether or not they agree."""
        if low >= high:
            return
        step = -1 if reverse else 1
        listed = (
            key for block, first, last in self._spans(low, high, reverse) for key in block.keys[first:last][::step]
        )
        try:
            stored = map(_KEY, self._seek_back(high) if reverse else self.stored(low, high, values=False))
            yield from map(_KEY, groupby(merge(takewhile(low.__le__, stored), listed, reverse=reverse)))
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def listed(self, low: bytes, high: bytes) -> Iterator[Pair]:
        """The keys of [low, high) and their checksums, according to the inventory alone."""
        for block, first, last in self._spans(low, high, False):
            for at in range(first, last):
                yield block.keys[at], block.checksum_at(at)

    def unverified(self, key: bytes) -> bytes | None:
        try:
            return self.txn.get(key)
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def stored(self, low: bytes, high: bytes, *, values: bool = True) -> Iterator[Pair]:
        """The pairs of [low, high) according to LMDB alone. Without `values`, the records are empty."""
        previous = None
        try:
            for item in self._seek(low, values=values):
                key, raw = item if values else (item, b"")
                if key >= high:
                    return
                if key < low or (previous is not None and key <= previous):
                    raise self.layout.broken("its keys are out of order")
                previous = key
                yield key, raw
        except lmdb.Error as error:
            raise self.layout.broken(error) from error

    def _seek(self, low: bytes, *, values: bool = True) -> Iterator[Any]:
        cursor = self.txn.cursor()
        return cursor.iternext(keys=True, values=values) if cursor.set_range(low) else iter(())  # type: ignore[call-overload]

    def _seek_back(self, high: bytes) -> Iterator[Pair]:
        cursor = self.txn.cursor()
        positioned = cursor.prev() if cursor.set_range(high) else cursor.last()
        return cursor.iterprev() if positioned else iter(())

    # -- blocks

    def _spans(self, low: bytes, high: bytes, reverse: bool) -> Iterator[tuple[Block, int, int]]:
        """The blocks that list keys of [low, high), each with the positions [first, last) of those keys."""
        high = min(high, self.listed_to)
        while low < high:
            block = self._block_before(high) if reverse else self._block_of(low)
            first, last = bisect_left(block.keys, low), bisect_left(block.keys, high)
            low, high = (low, block.low) if reverse else (block.high, high)
            if first < last:
                yield block, first, last

    def _block_of(self, key: bytes) -> Block:
        return self._block_before(key + b"\0")

    def _block_before(self, bound: bytes) -> Block:
        """The block that covers the keys just below `bound`."""
        wanted = bound if len(bound) <= BOUND_BYTES_MAX else prefix_end(bound[:BOUND_BYTES_MAX])
        cursor = self._cursor
        try:
            key, raw = (cursor.key(), cursor.value()) if cursor.set_range(self._prefix + wanted) else (b"", b"")
        except lmdb.Error as error:
            raise self.layout.broken(error) from error
        block = Block.decode(self.layout, key, raw)
        if not block.low < bound <= block.high:
            raise self.layout.broken("a block of the inventory is missing")
        return block


def _lacks(block: bytes, key: bytes) -> bool:
    """Whether the head of this stored block is intact, covers the key and does not have its fingerprint."""
    if len(block) <= HEADER.size:
        return False
    crc, middle, low_at, high_at, keys_at = _unpack_header(block)
    return (
        block.find(pack_crc(crc32(key, FINGERPRINT_SEED)), middle, low_at) < 0
        and crc32(block[middle:keys_at]) == crc
        and block[low_at:high_at] <= key < block[high_at:keys_at]
    )


def last_commit(txn: lmdb.Transaction[bytes], layout: Layout, transaction: int) -> Commit:
    """The commit record, which must be that of this transaction id. Raises FileDamaged."""
    try:
        commit = Commit.decode(layout, txn.get(layout.commit_key))
    except lmdb.Error as error:
        raise layout.broken(error) from error
    if commit is None or not commit.is_of(transaction):
        raise layout.broken("the record of its last transaction is missing or stale")
    return commit
