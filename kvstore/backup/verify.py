"""Verifies a backup by reading all of it.

Invariant: if no problem is reported, the manifest is valid, its pieces cover every keyspace exactly once, and all file
           and record checksums match.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.backup import manifest
from kvstore.backup.encryption import KeyMismatch, Tampered, Truncated
from kvstore.backup.files import MANIFEST, BackupFiles
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.manifest import Manifest
from kvstore.backup.piece import PieceInfo, PieceReader


def _nothing(_records: int, _size: int) -> None:
    return


def verify(
    files: BackupFiles, *, advance: Callable[[int, int], None] = _nothing, known: Manifest | None = None
) -> tuple[Manifest | None, list[str]]:
    """Return the manifest (None if missing or corrupt) and a list of problems, empty for a valid backup.

    `advance(records, stored_bytes)` reports progress. Pass `known` if the manifest was already read.
    Raises KeyMismatch.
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


def _check_piece(files: BackupFiles, expected: PieceInfo, advance: Callable[[int, int], None]) -> str:
    reader = PieceReader(files, expected.file)
    if "/" in expected.file:
        return f"{MANIFEST} names a piece outside of the backup: {expected.file}"
    try:
        for pairs in reader.blocks():
            advance(len(pairs), sum([len(key) + len(record) for key, record in pairs]))
        found = reader.info()
    except FileNotFoundError:
        return f"{expected.file} is missing"
    except (KeyMismatch, Tampered, Truncated) as error:  # the keys fit the manifest, so the piece is at fault
        return str(error)
    except BackupDamaged as error:
        return f"{expected.file}: {error}"
    except OSError as error:
        return f"{expected.file}: {error.strerror}"
    return "" if found == expected else f"{expected.file} does not match its manifest entry"
