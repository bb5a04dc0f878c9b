"""Merges a base and its increments into the contents of one cut. Every call blocks.

Invariant: a key has the record, TTL and lease of the newest piece that holds it, and is absent if that is a tombstone.
Invariant: a TTL is shortened only by time that certainly passed between reading its piece and the cut, and never to 0,
           which would mean no TTL.
Invariant: an iteration ends normally only if each piece that it used matches its manifest. Earlier rows are
           provisional, so read everything once before acting on them.

Besides BackupDamaged, calls raise the store's errors and ScratchFailed.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from operator import itemgetter
from typing import NamedTuple, Self

from msgspec.structs import replace

from kvstore.backup_format.changes import MEMORY_BYTES, Changes, Row, newest
from kvstore.backup_format.cover import Range, gaps, overlap
from kvstore.backup_format.frames import FORMAT, BackupDamaged, LeaseGrant
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.cuts import Cut
from kvstore.backups.backup.piece_files import Advance, PieceFile, fetch_ahead, no_progress, write_piece
from kvstore.backups.backup.store import Store
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import keyspace_prefix, keyspace_range
from kvstore.operations.leases import home_key
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record
from kvstore.storage.records import decode_data


class ArchivedKey(NamedTuple):
    key: bytes  # the user's
    record: Record
    ttl_ms: int  # left at the cut; 0 = none
    lease: int  # 0 = none


def records(archive: Archive, chain: Sequence[Cut], start: bytes = b"", end: bytes = b"") -> Iterator[ArchivedKey]:
    """The user keys of [start, end) at the chain's last cut, in order. An empty `end` means no bound."""
    with Merge(archive.store, chain, start, end) as merge:
        for stored, raw, ttl_ms, lease in merge.rows():
            yield ArchivedKey(stored[len(DATA) + KEYSPACE_PREFIX_BYTES :], decode_data(stored, raw), ttl_ms, lease)


def leases(archive: Archive, chain: Sequence[Cut]) -> list[LeaseGrant]:
    """The live leases at the chain's last cut."""
    with Merge(archive.store, chain) as merge:
        return merge.leases()


def write_base(
    archive: Archive, chain: Sequence[Cut], new_name: Callable[[], str], *, advance: Advance = no_progress
) -> list[PieceInfo]:
    """Store the chain's last cut as the pieces of a base. Its manifest needs that cut's `read_ms`.

    After an error, the pieces that were already stored must not be used.
    """
    with Merge(archive.store, chain) as merge:
        parts = merge.parts
        rows = merge.rows(advance)
        ahead = next(rows, None)

        def rows_below(end: bytes) -> Iterator[Row]:
            nonlocal ahead
            while ahead is not None and ahead[0] < end:
                yield ahead
                ahead = next(rows, None)

        written = []
        for part in parts:
            header = replace(part.piece.header, start=part.range[0], end=part.range[1], format=FORMAT, since=None)
            grants = merge.leases_of(part)
            written.append(write_piece(archive.store, new_name(), header, rows_below(DATA + header.end), grants))
        assert ahead is None, "the parts cover the keyspace"
        return written


class Part(NamedTuple):
    """A key range, and the newest piece that covers it."""

    range: Range
    piece: PieceInfo


class Merge:
    """A context manager. The increments are read once, at the first use; the base is read by each `rows`.

    `parallel` small files are fetched at once. With 1, no thread is started. A chain without a base gives the changes
    that its increments make: its rows include tombstones, and its parts cover only the ranges that have changed.
    """

    def __init__(
        self,
        store: Store,
        chain: Sequence[Cut],
        start: bytes = b"",
        end: bytes = b"",
        *,
        parallel: int = 1,
        memory_bytes: int = MEMORY_BYTES,
    ) -> None:
        self._store = store
        aged, bases = list(zip(chain, ages_ms(chain), strict=True)), int(chain[0].kind == "base")
        self._base, self._increments = aged[:bases], aged[bases:]
        self._parallel = parallel
        self._memory_bytes = memory_bytes
        self.parts = _newest_parts(chain)
        keyspace = chain[0].keyspace.number
        self._prefix = keyspace_prefix(keyspace)
        self._range = self._prefix + start, self._prefix + end if end else keyspace_range(keyspace)[1]
        self._listing = {part.piece.file for part in self.parts}
        self._grants: dict[str, list[LeaseGrant]] = {}  # of the pieces in `_listing` that were read
        self._changes: Changes | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Free the memory and temporary files. A later `rows` reads the increments again."""
        if self._changes is not None:
            self._changes.close()
            self._changes = None

    def load(self, advance: Advance = no_progress) -> Changes:
        """Read the increments, unless that is done."""
        if self._changes is None:
            changes = Changes(self._memory_bytes)
            try:
                changes.add(self._read(self._increments, advance))
            except BaseException:
                changes.close()
                raise
            self._changes = changes
        return self._changes

    def rows(self, advance: Advance = no_progress) -> Iterator[Row]:
        """The cut's keys in order."""
        changes = self.load(advance)
        with closing(self._read(self._base, advance)) as base:
            rows = newest([*changes.sources(), base])
            yield from filter(itemgetter(1), rows) if self._base else rows

    def check(self) -> None:
        """Read every file once."""
        self.load()
        deque(self._read(self._base, no_progress), maxlen=0)

    def _read(self, cuts: Sequence[tuple[Cut, int]], advance: Advance) -> Generator[Row]:
        """The rows in the range, cut by cut."""
        low, high = DATA + self._range[0], DATA + self._range[1]
        wanted = [(piece, age_ms) for cut, age_ms in cuts for piece in cut.pieces if overlap(piece.range, self._range)]
        with closing(fetch_ahead(self._store, [piece for piece, _ in wanted], self._parallel)) as files:
            for (piece, age_ms), file in zip(wanted, files, strict=True):
                for block in file.blocks(advance):
                    for row in block:
                        if low <= row[0] < high:
                            yield (row[0], row[1], max(1, row[2] - age_ms), row[3]) if row[2] else row
                if piece.file in self._listing:
                    self._grants[piece.file] = file.grants

    def leases(self) -> list[LeaseGrant]:
        return [grant for part in self.parts for grant in self.leases_of(part)]

    def leases_of(self, part: Part) -> list[LeaseGrant]:
        (low, high), piece = part
        if piece.leases and piece.file not in self._grants:
            file = PieceFile(self._store, piece)
            file.check()
            self._grants[piece.file] = file.grants
        grants = self._grants.get(piece.file, [])
        if part.range == piece.range:
            return grants
        return [one for one in grants if low <= self._prefix + home_key(one.id) < high]


def ages_ms(chain: Sequence[Cut]) -> list[int]:
    """For each cut, a lower bound of the time from reading its pieces to the last cut."""
    ages, since_ms = [], 0
    for cut in reversed(chain):
        ages.append(max(0, since_ms - cut.read_ms))
        since_ms += cut.elapsed_ms
    return ages[::-1]


def _newest_parts(chain: Sequence[Cut]) -> list[Part]:
    """Divide the keyspace by the newest piece for each key. An increment may omit a range in which nothing changed."""
    parts: list[Part] = []
    missing = [keyspace_range(chain[0].keyspace.number)]
    for cut in reversed(chain):
        left = []
        for whole in missing:
            found = [Part(shared, piece) for piece in cut.pieces if (shared := overlap(piece.range, whole))]
            left += gaps(whole, [part.range for part in found])
            parts += found
        if not (missing := left):
            break
    if missing and chain[0].kind == "base":
        raise BackupDamaged(f"the base lacks the keys from {missing[0][0]!r} to {missing[0][1]!r}")
    return sorted(parts, key=lambda part: part.range)
