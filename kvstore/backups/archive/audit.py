"""Finds the cuts that a missing or damaged file has made unrestorable. Every call blocks.

Calls raise StoreError, and WrongKey: a file that needs another key is not lost.

Invariant: a cut is restorable exactly if the manifests and pieces of its chain are intact. A loss therefore reaches
           from its cut to the next base.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.archive import cuts
from kvstore.backups.archive.catalog import Archive, Series, check_link
from kvstore.backups.archive.cuts import Cut
from kvstore.backups.backup.encryption import KeyMissing, NotEncrypted

OnRead = Callable[[int], None]
"""Called with the size of each block that was read, to show progress or to limit the rate."""


@dataclass(frozen=True, slots=True)
class Loss:
    first: int  # the numbers of the cuts that cannot be restored
    last: int
    reason: str  # names the file
    intact_ms: int  # the time of the cut before them, or else a time before theirs


class Audit:
    """Checks that files exist, and with `on_read` also their contents."""

    def __init__(self, archive: Archive, series: Series, on_read: OnRead | None = None) -> None:
        self._archive = archive
        self._series = series
        self._on_read = on_read

    def chains(self, first: int, last: int) -> Iterator[range]:
        """The numbers of the chains that restore these cuts, newest first."""
        while last >= max(first, self._series.floor):
            cut = self._archive.first_intact(self._series.id, range(last, self._series.floor - 1, -1))[0]
            merged = (number for number in self._series.merged if number <= last)
            start = max(self._series.floor, cut.base if cut else 0, *merged)
            yield range(start, last + 1)
            last = start - 1

    def loss(self, numbers: range, *, base_only: bool = False) -> Loss | None:
        """Of one chain. With `base_only`, no increment is read; one whose manifest is missing is still noticed."""
        archive, series = self._archive, self._series
        checked = numbers[:1] if base_only else numbers
        stored = set(archive.store.list(*cuts.piece_range(series.id, checked)))
        earlier: Cut | None = None
        number = numbers[0]
        try:
            for number in checked:
                cut = source = archive.cut(series.id, number)
                if earlier is not None:
                    check_link(earlier, cut)
                elif cut.kind != "base":
                    source = archive.merged_base(cut)
                for piece in source.pieces:
                    self._check(piece, stored)
                earlier = cut
            for number in archive.missing(series.id, numbers) if base_only else ():
                archive.cut(series.id, number)
        except (BackupDamaged, KeyMissing, NotEncrypted) as error:
            return Loss(number, numbers[-1], str(error), self._time_before(number))
        return None

    def _check(self, piece: PieceInfo, stored: set[str]) -> None:
        if piece.file not in stored:
            raise BackupDamaged(f"{piece.file} is missing")
        if self._on_read is None:
            return
        sha256, size = hashlib.sha256(), 0
        try:
            for data in self._archive.store.read(piece.file):
                sha256.update(data)
                self._on_read(len(data))
                if (size := size + len(data)) > piece.file_bytes:
                    break
        except FileNotFoundError:
            raise BackupDamaged(f"{piece.file} is missing") from None
        if sha256.hexdigest() != piece.sha256:
            raise BackupDamaged(f"{piece.file} does not match its checksum")

    def _time_before(self, number: int) -> int:
        archive, series = self._archive, self._series
        if before := archive.first_intact(series.id, range(number - 1, series.floor - 1, -1))[0]:
            return before.time_ms
        after = archive.first_intact(series.id, range(number, series.last + 1))[0]
        return after.time_ms - 1 if after else 0
