"""Changes records and their blocks in one LMDB transaction, and gives a file of an earlier release its inventory.

Invariant: `put` and `delete` succeed whatever the key held before, so that a rebuild can replace damaged records. A
           caller whose write depends on the previous record reads it with `get` first.
Invariant: a key is in at most one open block, and a stored block is read only if no open one covers its range.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from typing import Self

import lmdb

from kvstore.base.errors import DamagedRecord
from kvstore.storage import records
from kvstore.storage.errors import FileDamaged
from kvstore.storage.inventory.blocks import END, Block, Commit, Layout, checksum
from kvstore.storage.inventory.reader import Reader, last_commit
from kvstore.storage.lmdb_env import ends_in_file, grow_map

OPEN_BLOCKS_MAX = 10  # a job writes in key order, but to several ranges in turn: a long key alone has nine
OPEN_KEYS_MAX = 1_024  # an open block with more is stored, and thereby divided
_NO_BLOCK = Block.empty(b"", b"")


class Writer(Reader):
    __slots__ = ("_current", "_open", "changed")

    def __init__(self, txn: lmdb.Transaction[bytes], layout: Layout, listed_to: bytes) -> None:
        super().__init__(txn, layout, listed_to)
        self.changed = False  # LMDB gives no id to a transaction that changes nothing
        self._open: list[Block] = []  # oldest first
        self._current = _NO_BLOCK

    @classmethod
    @contextmanager
    def transaction(cls, env: lmdb.Environment, layout: Layout) -> Iterator[Self]:
        """Commits unless the body raises. Raises FileDamaged or lmdb.Error."""
        if not ends_in_file(env):
            raise layout.broken("the number of its last page is damaged")
        with env.begin(write=True) as txn:
            writer = cls(txn, layout, last_commit(txn, layout, txn.id() - 1).listed_to)
            yield writer
            writer.finish()

    def finish(self) -> None:
        """Store the open blocks and the commit record."""
        self._close_blocks()
        if self.changed:
            key = self.layout.commit_key
            self.txn.put(key, records.encode_struct(key, Commit(self.txn.id(), self.listed_to)))

    def get(self, key: bytes) -> bytes | None:
        try:
            raw = self.txn.get(key)
        except lmdb.Error as error:
            raise self.layout.broken(error) from error
        block = self._current
        if block.low <= key < block.high:
            if raw is not None:
                if block.checksums.find(raw[-4:]) >= 0:
                    return raw
            elif block.checksum_of(key) is None:
                return None
        return self._compared(key, raw)

    def has(self, key: bytes) -> bool:
        return self.get(key) is not None

    def agrees(self, key: bytes) -> bool:
        """Whether the inventory agrees with the key's record, or with its absence. Raises FileDamaged."""
        try:
            self.get(key)
        except FileDamaged:
            raise
        except DamagedRecord:
            return False
        return True

    def put(self, key: bytes, raw: bytes) -> None:
        self.txn.put(key, raw)
        self.changed = True
        self._list(key, checksum(key, raw))

    def put_sealed(self, keys: list[bytes], raws: list[bytes]) -> None:
        """`put` for ascending keys, whose records end with their checksum (`is_sealed`)."""
        self.txn.cursor().putmulti(zip(keys, raws, strict=True))
        self.changed |= bool(keys)
        checksums = list(map(records.own_checksum, raws))
        for block, span in self._by_block(keys):
            block.put_all(keys[span], checksums[span])

    def delete_all(self, keys: list[bytes]) -> None:
        """`delete` for ascending keys."""
        self.changed |= True in list(map(self.txn.delete, keys))
        for block, span in self._by_block(keys):
            block.remove_all(keys[span])

    def _by_block(self, keys: list[bytes]) -> Iterator[tuple[Block, slice]]:
        """The blocks of these ascending keys, each with the positions of its own, for the caller to change."""
        at, listed = 0, bisect_left(keys, self.listed_to)
        while at < listed:
            block = self._block_of(keys[at])
            yield block, slice(at, at := bisect_left(keys, block.high, at))
            if len(block.keys) > OPEN_KEYS_MAX:
                self._close(block)

    def _list(self, key: bytes, value: bytes) -> None:
        if key < self.listed_to:
            block = self._block_of(key)
            block.put(key, value)
            if len(block.keys) > OPEN_KEYS_MAX:
                self._close(block)

    def delete(self, key: bytes) -> None:
        self.changed |= self.txn.delete(key)
        if key < self.listed_to:
            self._block_of(key).remove(key)

    def mark_damaged(self, key: bytes) -> None:
        """Make the key's record disagree with the inventory until it is written again."""
        self._list(key, bytes(4))

    def some_keys(self, low: bytes, high: bytes, count: int) -> list[bytes]:
        """The first keys of [low, high) that LMDB or the inventory has, whether or not they agree."""
        both = islice(self.stored(low, high, values=False), count), islice(self.listed(low, high), count)
        return sorted({key for key, _ in chain(*both)})[:count]

    def list_stored(self, low: bytes, high: bytes, checkpoint: Callable[[], None] = lambda: None) -> None:
        """Create the blocks of a range that has none, from the records that it holds."""
        self._close_blocks()
        self.listed_to = max(self.listed_to, high)
        self._use(Block.empty(low, high))
        self._current.changed = self._current.shrunk = True
        for start, end in self.layout.around(low, high):
            for key, raw in self.stored(start, end):
                self._list(key, checksum(key, raw))
                checkpoint()

    # -- open blocks

    def _block_before(self, bound: bytes) -> Block:
        for block in reversed(self._open):
            if block.low < bound <= block.high:
                self._current = block
                return block
        if len(self._open) >= OPEN_BLOCKS_MAX:
            self._close(self._open[0])  # first: it may absorb the block that is wanted
        self._use(super()._block_before(bound))
        return self._current

    def _use(self, block: Block) -> None:
        self._open.append(block)
        self._current = block

    def _close_blocks(self) -> None:
        while self._open:
            self._close(self._open[0])

    def _close(self, block: Block) -> None:
        self._open.remove(block)
        self._current = _NO_BLOCK
        if not block.changed:
            return
        self.changed = True
        while block.shrunk and block.is_small and block.high < self.listed_to:
            following = next((one for one in self._open if one.low == block.high), None)
            if following is None:
                following = Reader._block_before(self, block.high + b"\0")
            else:
                self._open.remove(following)
            self.txn.delete(self._prefix + block.high)
            block.absorb(following)
        for key, raw in block.encode(self.layout):
            self.txn.put(key, raw)


def open_inventory(env: lmdb.Environment, layout: Layout, *, shared: bool, list_all: bool) -> None:
    """Start an inventory unless the file has one that is up to date. Raises FileDamaged if it must have one.

    `shared`: a release that does not maintain the inventory may have written to the file, or compacted it.
    Without `list_all`, existing records are left for `Writer.list_stored`.
    """
    with env.begin() as txn:
        commit = Commit.decode(layout, txn.get(layout.commit_key))
        first_keys = list(islice(Reader(txn, layout, b"").stored(b"", END, values=False), 2))
        is_new = commit is None and len(first_keys) <= 1  # it holds at most the directory's id
        if not (shared or is_new):
            last_commit(txn, layout, txn.id())
            return
        if commit is not None and commit.transaction == txn.id():
            return
    while True:
        try:
            with env.begin(write=True) as txn:
                writer = Writer(txn, layout, b"")
                while outdated := list(islice(writer.stored(*layout.bounds, values=False), OPEN_KEYS_MAX)):
                    if not all([txn.delete(key) for key, _ in outdated]):
                        raise layout.broken("a key that it lists cannot be found")
                if list_all or is_new:
                    writer.list_stored(b"", END)
                writer.changed = True
                writer.finish()
            return
        except lmdb.MapFullError:
            grow_map(env)
