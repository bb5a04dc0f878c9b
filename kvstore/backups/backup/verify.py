"""Verifies a backup by reading all of it.

Invariant: if no problem is reported, the manifest is valid, its pieces cover every keyspace exactly once, and all file
           and record checksums match.
"""

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.backup import manifest
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.files import MANIFEST, PIECE
from kvstore.backups.backup.manifest import Manifest
from kvstore.backups.backup.piece_files import Advance, PieceFile, no_progress
from kvstore.backups.backup.store import Store


def verify(
    store: Store, *, advance: Advance = no_progress, known: Manifest | None = None
) -> tuple[Manifest | None, list[str]]:
    """Return the manifest (None if missing or corrupt) and a list of problems, empty for a valid backup.

    Pass `known` if the manifest was already read. Raises KeyMismatch or StoreError.
    """
    try:
        found = known or manifest.read(store)
    except BackupDamaged as error:
        return None, [str(error)]
    complaints = manifest.incomplete(found)
    for piece in found.pieces:
        if not PIECE.fullmatch(piece.file):
            complaints.append(f"{MANIFEST} names a piece outside of the backup: {piece.file}")
            continue
        try:
            PieceFile(store, piece).check(advance)
        except (BackupDamaged, KeyMismatch) as error:  # the keys fit the manifest, so the piece is at fault
            complaints.append(str(error))
    return found, complaints
