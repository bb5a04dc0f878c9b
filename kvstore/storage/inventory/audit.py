"""Compares a file's records with their checksums and with its inventory, without trusting LMDB.

The scrub does this in steps. Startup, defragmentation and `kvctl recover` do it for a whole file.

Invariant: a step reports every damaged record in the range that it returns as covered.
Invariant: a record that names a damaged shared value counts as damaged, so that its shard is rebuilt.
"""

import heapq
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Protocol

from kvstore.base.key_ranges import prefix_end
from kvstore.storage import records, reduced
from kvstore.storage.inventory.blocks import BOUND_BYTES_MAX, END, Block, Commit, Layout, Pair, difference, is_sealed
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.keys import COUNTS, VALUE
from kvstore.storage.lmdb_pages import BadPage, OnBadPage, refuse

FAULTS_MAX = 256  # a step ends once it has found this many
DAMAGED_VALUES_MAX = 100_000  # with more, every shared value counts as damaged
_KEY, _RECORD = itemgetter(0), itemgetter(1)
_OWN_CHECKSUM = itemgetter(slice(-records.CRC_BYTES, None))


class Source(Protocol):
    """One committed state of a file, inventory included: `lmdb_pages.Tree` or `TransactionSource`."""

    def steps(self, low: bytes, on_bad: OnBadPage = refuse) -> Iterator[list[Pair]]:
        """The pairs from `low` on, in order, in short lists that are not empty."""


class TransactionSource:
    """The source of a simulated file, which has no pages."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader

    def steps(self, low: bytes, on_bad: OnBadPage = refuse) -> Iterator[list[Pair]]:
        return ([pair] for pair in self._reader.stored(low, END))


@dataclass(slots=True)
class Audited:
    """The result of one step."""

    end: bytes = END  # of the range that it covered
    faults: dict[bytes, str] = field(default_factory=dict)  # what is wrong with each damaged record

    def note_values(self, damaged_values: set[bytes]) -> None:
        """Add the keys of damaged shared values and counts, which the following steps need."""
        if len(damaged_values) < DAMAGED_VALUES_MAX:
            damaged_values.update(key for key in self.faults if key.startswith((COUNTS, VALUE)))


def read_listed_to(source: Source, transaction: int, layout: Layout, *, shared: bool) -> bytes:
    """`Commit.listed_to` of the source's transaction. Raises FileDamaged. For `shared`, see `open_inventory`."""
    commit = _find_commit(source, layout)
    if commit is not None and (commit.transaction == transaction if shared else commit.is_of(transaction)):
        return commit.listed_to
    if shared:
        return b""
    raise layout.broken("the record of its last transaction is missing or stale")


def _find_commit(source: Source, layout: Layout) -> Commit | None:
    try:
        key, raw = next(source.steps(layout.commit_key), [(b"", b"")])[0]
    except BadPage:
        return None
    return Commit.decode(layout, raw) if key == layout.commit_key else None


def audit(
    source: Source,
    layout: Layout,
    listed_to: bytes,
    low: bytes,
    *,
    bytes_max: int,
    damaged_values: Collection[bytes] = (),
) -> Audited:
    """Check about `bytes_max` of records from `low` on. Raises FileDamaged unless rebuilding shards would repair it."""
    result = Audited()
    listing = _Listing(blocks(source, layout, low, listed_to))
    listing.take(low)
    own_low, own_high = layout.bounds
    try:
        for some in source.steps(low):
            end = some[-1][0] + b"\0"
            bytes_max -= sum(map(len, map(_RECORD, some)))
            if some[0][0] < own_high and end > own_low:
                some = [pair for pair in some if not layout.owns(pair[0])]
            _compare(layout, some, *listing.take(end), listed_to, result.faults)
            if damaged_values or result.faults:
                _check_names(some, damaged_values, result.faults)
            if bytes_max <= 0 or len(result.faults) >= FAULTS_MAX:
                result.end = end
                return result
        _compare(layout, [], *listing.take(END), listed_to, result.faults)
    except BadPage as error:
        raise layout.broken(error) from error
    return result


def audit_all(source: Source, layout: Layout, listed_to: bytes) -> Iterator[tuple[bytes, str]]:
    """Every damaged record, and what is wrong with it. Raises FileDamaged like `audit`."""
    position, damaged_values = b"", set[bytes]()
    while position < END:
        result = audit(source, layout, listed_to, position, bytes_max=1 << 62, damaged_values=damaged_values)
        result.note_values(damaged_values)
        yield from result.faults.items()
        position = result.end


def blocks(source: Source, layout: Layout, low: bytes, listed_to: bytes) -> Iterator[Block]:
    """The blocks from the one that covers `low`. Raises FileDamaged, BadPage."""
    if low >= listed_to:
        return
    wanted = low + b"\0" if len(low) < BOUND_BYTES_MAX else prefix_end(low[:BOUND_BYTES_MAX])
    previous = None
    for some in source.steps(layout.prefix + wanted):
        for key, raw in some:
            block = Block.decode(layout, key, raw)
            if block.low > low if previous is None else block.low != previous:
                raise layout.broken("a block of the inventory is missing or stale")
            yield block
            if (previous := block.high) >= listed_to:
                return
    raise layout.broken("a block of the inventory is missing")


class _Listing:
    """Hands out the listed keys and their checksums in order."""

    def __init__(self, following: Iterator[Block]) -> None:
        self._following = following
        self._block: Block | None = Block.empty(b"", b"")
        self._at = 0

    def take(self, end: bytes) -> tuple[list[bytes], bytes]:
        """Those below `end` that have not been taken."""
        keys, checksums = list[bytes](), b""
        while (block := self._block) is not None:
            first, self._at = self._at, bisect_left(block.keys, end)
            keys += block.keys[first : self._at]
            checksums += block.checksums[4 * first : 4 * self._at]
            if end <= block.high:
                break
            self._block, self._at = next(self._following, None), 0
        return keys, checksums


def _compare(
    layout: Layout, stored: list[Pair], keys: list[bytes], checksums: bytes, listed_to: bytes, faults: dict[bytes, str]
) -> None:
    raws = list(map(_RECORD, stored))
    same = list(map(_KEY, stored)) == keys and b"".join(map(_OWN_CHECKSUM, raws)) == checksums
    if same and records.are_sound(keys, raws):
        return
    listed = ((key, checksums[4 * at : 4 * at + 4]) for at, key in enumerate(keys))
    for key, _, how in compare(layout, stored, listed, listed_to):
        if how is not None:
            if not layout.is_replicated(key):
                raise layout.broken(layout.differs(key, how))
            faults[key] = how


def _check_names(stored: list[Pair], damaged_values: Collection[bytes], faults: dict[bytes, str]) -> None:
    for key, raw in stored:
        if (parsed := reduced.parse(key, raw)) is not None and (
            len(damaged_values) >= DAMAGED_VALUES_MAX
            or any(VALUE + name in damaged_values or VALUE + name in faults for name in parsed.names)
        ):
            faults.setdefault(key, "has a damaged value")


def compare(
    layout: Layout, stored: Iterable[Pair], listed: Iterable[Pair], listed_to: bytes, *, verify_from: bytes = b""
) -> Iterator[tuple[bytes, bytes | None, str | None]]:
    """Each key of either side, its record, and what is wrong with it. Raises FileDamaged if a key itself is damaged.

    Below `verify_from`, records that agree with the inventory are not compared with their own checksums.
    """
    sides = ((key, 0, raw) for key, raw in stored), ((key, 1, value) for key, value in listed)
    for key, group in groupby(heapq.merge(*sides), _KEY):
        found = {side: value for _, side, value in group}
        raw, listed_as = found.get(0), found.get(1)
        how = difference(key, raw, listed_as) if key < listed_to else None
        if raw is not None and (how or key >= verify_from) and is_sealed(key) and not records.is_sound(key, raw):
            if listed_as is None and key < listed_to:  # nothing says which shard it belongs to
                raise layout.broken("one of its keys is damaged")
            how = "does not match its checksum"
        yield key, raw, how
