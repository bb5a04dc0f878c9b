"""Copies what is intact in a damaged file to a new one, whose structure and inventory are sound.

A record that cannot be saved stays listed in the copy. Reading it still raises DamagedRecord, and the scrub finds its
shard, which is then rebuilt. So the copy hides no loss, and the rest of the file remains usable.

Invariant: salvage fails unless it can name every lost record, and another replica can supply each of them.
Invariant: a record from outside the tree is taken only for a key that was unreadable, and only if its checksum is the
           listed one. Elsewhere the inventory may be the stale side, and a freed page could agree with it.
Invariant: lost blocks are made again only from a range in which every record was read and verified.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

import lmdb

from kvstore.storage import records
from kvstore.storage.inventory.audit import Source, TransactionSource, audit_all
from kvstore.storage.inventory.blocks import END, Block, Layout, Pair, checksum, is_sealed
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.writer import Writer

COMMIT_RECORDS = 256  # bounds the memory of a transaction; the copy is synced once, at the end

Loose = Callable[[Callable[[bytes], bool]], Iterable[Pair]]
"""See `lmdb_pages.Tree.loose`."""


def salvage(source: Source, loose: Loose, target: lmdb.Environment, layout: Layout, listed_to: bytes) -> int:
    """Fill the empty `target`, and return the number of records that are lost or doubtful. Raises FileDamaged."""
    holes = _Holes(layout)
    _put_all(target, _intact(source, layout, listed_to, holes))
    if holes.hide_records(listed_to, END):
        raise layout.broken("records are lost that are not in the inventory yet")
    with target.begin(write=True) as txn:
        writer = Writer(txn, layout, listed_to)
        for low, high in _drop_doubtful_blocks(writer):
            if holes.hide_records(low, high):
                raise layout.broken("records are lost together with their part of the inventory")
            writer.list_stored(low, high)
        writer.finish()
    if holes.ranges:
        with target.begin() as txn:
            _put_all(target, _listed_among(loose(holes.cover), Reader(txn, layout, listed_to)))
    with target.begin(write=True) as txn:
        writer = Writer(txn, layout, listed_to)
        writer.changed = True
        writer.finish()
    with Reader.begin(target, layout) as reader:
        return sum(1 for _ in audit_all(TransactionSource(reader), layout, listed_to))


def refill(earlier: Source, target: lmdb.Environment, layout: Layout) -> int:
    """Add the records that `target` lists and lacks, and that the file it was copied from has. Return their number."""
    count = 0
    with Reader.begin(target, layout) as reader:
        pairs = chain.from_iterable(earlier.steps(b"", lambda _: None))
        missing = _listed_among((pair for pair in pairs if reader.txn.get(pair[0]) is None), reader)
        while some := list(islice(missing, COMMIT_RECORDS)):
            with Writer.transaction(target, layout) as writer:
                for key, raw in some:
                    writer.put(key, raw)
            count += len(some)
    return count


class _Holes:
    """The ranges between intact records in which something was unreadable, in order."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.ranges: list[Pair] = []

    def cover(self, key: bytes) -> bool:
        at = bisect_right(self.ranges, (key, END + END))
        return at > 0 and key < self.ranges[at - 1][1]

    def hide_records(self, low: bytes, high: bytes) -> bool:
        """Whether any but the inventory's own may be lost in [low, high)."""
        parts = self._layout.around(low, high)
        return any(max(start, low) < min(end, high) for start, end in self.ranges for low, high in parts)


def _intact(source: Source, layout: Layout, listed_to: bytes, holes: _Holes) -> Iterator[Pair]:
    """All but the commit record. A damaged record that is not listed yet is kept, as the only trace of its key."""
    after = b""
    bad: list[object] = []
    for some in source.steps(b"", bad.append):
        for key, raw in some:
            own = layout.owns(key)
            if (own or (key < listed_to and is_sealed(key))) and not records.is_sound(key, raw):
                if not own:
                    bad.append(key)
                continue
            if bad:
                holes.ranges.append((after, key))
                bad.clear()
            after = key + b"\0"
            if not own or (listed_to and key != layout.commit_key):
                yield key, raw
    if bad:
        holes.ranges.append((after, END))


def _drop_doubtful_blocks(writer: Writer) -> list[Pair]:
    """Delete blocks that overlap, since either may be stale, and return the ranges that have no block."""
    layout = writer.layout
    bounds = [
        (block.low, block.high)
        for key, raw in writer.stored(*layout.bounds)
        for block in [Block.decode(layout, key, raw)]
    ]
    kept: list[Pair] = []
    reached = b""
    for low, high in bounds:
        if low >= reached and high <= writer.listed_to:
            kept.append((low, high))
        else:
            while kept and kept[-1][1] > low:
                kept.pop()
        reached = high
    for _, high in sorted(set(bounds) - set(kept)):
        writer.txn.delete(layout.prefix + high)
    edges = [b"", *(edge for pair in kept for edge in pair), writer.listed_to]
    return [(low, high) for low, high in zip(edges[::2], edges[1::2], strict=True) if low < high]


def _listed_among(candidates: Iterable[Pair], reader: Reader) -> Iterator[Pair]:
    for key, raw in candidates:
        sound = not is_sealed(key) or records.is_sound(key, raw)
        if sound and (key, checksum(key, raw)) in reader.listed(key, key + b"\0"):
            yield key, raw


def _put_all(target: lmdb.Environment, pairs: Iterator[Pair]) -> None:
    while some := list(islice(pairs, COMMIT_RECORDS)):
        with target.begin(write=True) as txn:
            txn.cursor().putmulti(some)
