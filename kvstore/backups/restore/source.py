"""What a restore reads from, and the source for a backup. archive_source has the one for an archive.

Invariant: a source is returned only after everything that it will supply has been verified.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from kvstore.backup_format.changes import Row
from kvstore.backup_format.frames import BackupDamaged, LeaseGrant
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.backup.manifest import Manifest
from kvstore.backups.backup.manifest import read as read_manifest
from kvstore.backups.backup.piece_files import PieceFile
from kvstore.backups.backup.store import Store
from kvstore.backups.backup.verify import verify
from kvstore.backups.restore.records import KeyspaceSource, aged
from kvstore.backups.restore.scope import Selection
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import ShowProgress, counting, warn


@dataclass(frozen=True, slots=True)
class Source:
    manifest: Manifest  # of what was selected
    keyspaces: list[KeyspaceSource]
    selection: Selection
    checksum: str  # of the manifest that has the settings, credentials and limits
    began_ms: int  # when the restore began to read it
    cuts: dict[str, dict[str, object]] = field(default_factory=dict)  # by keyspace; only of an archive
    location: str = ""  # likewise: its name in the cluster
    at: str = ""  # likewise: the time that is restored
    at_resumes: bool = False  # likewise: whether that time, as --at, selects the same cuts again
    is_stale: bool = False  # likewise: whether it lacks keyspaces or changes of that time
    clusters: tuple[str, ...] = ()  # likewise: those that it belongs to, besides the manifest's
    incomplete: CommandFailed | None = None  # names what is missing; raised once all else is restored
    partial: list[str] = field(default_factory=list)  # the keyspaces that were copied during an unfinished restore
    without_grants: list[str] = field(default_factory=list)  # see Selection


@dataclass(frozen=True, slots=True)
class _Pieces:
    store: Store
    pieces: list[PieceInfo]

    def rows(self, now_ms: Callable[[], int] | None = None) -> Iterator[Row]:
        for piece in self.pieces:
            for block in PieceFile(self.store, piece).blocks():
                yield from aged(block, piece.header.taken_ms, now_ms)

    def leases(self) -> list[LeaseGrant]:
        files = [PieceFile(self.store, piece) for piece in self.pieces if piece.leases]
        for file in files:
            next(file.blocks(), None)
        return [grant for file in files for grant in file.grants]


def backup_source(path: str, store: Store, selection: Selection, show: ShowProgress, *, quiet: bool) -> Source:
    """Raises CommandFailed."""
    began_ms = time.time_ns() // 1_000_000
    manifest, problems = checked(store, show)
    if problems or manifest is None:
        message = f"{path} is not a valid backup: {problems[0]}"
        raise CommandFailed("DAMAGED", message, fields={"problems": problems})
    if not quiet:
        note_per_shard(manifest)
    torn = [name for name in manifest.without_snapshot if not selection.only or name in selection.only]
    restoring = [name for name in manifest.restoring if not selection.only or name in selection.only]
    manifest, without_grants = selection.of(manifest), selection.without_grants(manifest)
    keyspaces = []
    for keyspace in manifest.keyspaces:
        pieces = [piece for piece in manifest.pieces if piece.header.keyspace == keyspace.number]
        keyspaces.append(KeyspaceSource(keyspace, _Pieces(store, pieces), manifest))
    incomplete = partly_restored(restoring, "use an earlier backup") or not_one_moment(
        torn, "all that was copied is restored; check those keyspaces, or delete them and use another backup"
    )
    return Source(
        manifest,
        keyspaces,
        selection,
        manifest.checksum,
        began_ms,
        incomplete=incomplete,
        partial=selection.renamed(restoring),
        without_grants=without_grants,
    )


def checked(store: Store, show: ShowProgress) -> tuple[Manifest | None, list[str]]:
    """Verify a backup. Returns the manifest and the problems found."""
    try:
        known = read_manifest(store)
    except BackupDamaged as error:
        return None, [str(error)]
    with show("verifying", total_bytes=known.size) as progress:
        return verify(store, advance=counting(progress), known=known)


def note_per_shard(found: Manifest) -> None:
    if found.per_shard:
        warn(f"consistent only per shard, not one moment: {', '.join(found.per_shard)}")


def not_one_moment(keyspaces: list[str], hint: str) -> CommandFailed | None:
    """The error for a backup in which these keyspaces were read without a snapshot."""
    message = f"the backup is not one moment, and may hold part of a transaction, in: {', '.join(keyspaces[:20])}"
    return CommandFailed("INCOMPLETE", message, hint=hint, fields={"per_shard": keyspaces}) if keyspaces else None


def note_restoring(keyspaces: list[str]) -> None:
    if keyspaces:
        warn(f"copied during an unfinished restore, so keys may be missing: {', '.join(keyspaces[:20])}")


def partly_restored(keyspaces: list[str], remedy: str) -> CommandFailed | None:
    """Warns at once, and returns the error for the end of the restore."""
    note_restoring(keyspaces)
    message = f"copied during an unfinished restore, so keys may be missing: {', '.join(keyspaces[:20])}"
    hint = f"those keyspaces stay closed: delete them and {remedy}, or open them with kvctl keyspaces end-restore"
    return CommandFailed("INCOMPLETE", message, hint=hint, fields={"restoring": keyspaces}) if keyspaces else None
