"""Is this a whole, sound backup? Everything in it is read; every complaint names a file.

Invariant: no complaints means: the manifest is there and sound, its pieces cover its keyspaces without gap or overlap,
           and each of them is byte for byte the one that was written, with every record's own checksum right.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.backup import manifest
from kvstore.backup.files import MANIFEST, BackupFiles
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.manifest import Manifest
from kvstore.backup.piece import PieceInfo, PieceReader


def _nothing(_records: int, _size: int) -> None:
    return


def verify(
    files: BackupFiles, *, advance: Callable[[int, int], None] = _nothing, known: Manifest | None = None
) -> tuple[Manifest | None, list[str]]:
    """The manifest, None where it is missing or damaged, and what is wrong, a line each; none = all is well.

    `advance(records, bytes as stored)` is called as the reading goes on; `known`: the manifest, if it was read already.
    """
    try:
        found = known or manifest.read(files)
    except BackupDamaged as error:
        return None, [str(error)]
    complaints = manifest.incomplete(found)
    for piece in found.pieces:
        complaint = _check_piece(files, piece, advance)
        if complaint:
            complaints.append(complaint)
    return found, complaints


def _check_piece(files: BackupFiles, told: PieceInfo, advance: Callable[[int, int], None]) -> str:
    reader = PieceReader(files, told.file)
    if "/" in told.file:
        return f"{MANIFEST} names a piece outside of the backup: {told.file}"
    try:
        for pairs in reader.blocks():
            advance(len(pairs), sum([len(key) + len(record) for key, record in pairs]))
        found = reader.info()
    except FileNotFoundError:
        return f"{told.file} is missing"
    except BackupDamaged as error:
        return f"{told.file}: {error}"
    except OSError as error:
        return f"{told.file}: {error.strerror}"
    return "" if found == told else f"{told.file} does not match its manifest entry"
