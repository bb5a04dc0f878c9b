"""What `kvctl restore` reads from, and the source for a backup. restore_archive has the one for an archive.

Invariant: a source is returned only after everything that it will supply has been verified.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from kvstore.backup.changes import Row
from kvstore.backup.frames import LeaseGrant
from kvstore.backup.manifest import Manifest
from kvstore.backup.piece import PieceInfo
from kvstore.backup.piece_files import PieceFile
from kvstore.backup.restore import KeyspaceSource
from kvstore.backup.store import Store
from kvstore.cli.backups.backup import checked, note_per_shard, note_restoring
from kvstore.cli.backups.restore_scope import Selection
from kvstore.cli.failure import CommandFailed


@dataclass(frozen=True, slots=True)
class Source:
    manifest: Manifest  # of what was selected
    keyspaces: list[KeyspaceSource]
    cuts: dict[str, dict[str, object]] = field(default_factory=dict)  # by keyspace; only of an archive
    at: str = ""  # likewise: the time that is restored
    at_resumes: bool = False  # likewise: whether that time, as --at, selects the same cuts again
    clusters: tuple[str, ...] = ()  # likewise: those that it belongs to, besides the manifest's
    incomplete: CommandFailed | None = None  # names what is missing; raised once all else is restored
    without_policy: list[str] = field(default_factory=list)  # see Selection


@dataclass(frozen=True, slots=True)
class _Pieces:
    store: Store
    pieces: list[PieceInfo]

    def rows(self) -> Iterator[Row]:
        for piece in self.pieces:
            for block in PieceFile(self.store, piece).blocks():
                yield from block

    def leases(self) -> list[LeaseGrant]:
        files = [PieceFile(self.store, piece) for piece in self.pieces if piece.leases]
        for file in files:
            next(file.blocks(), None)
        return [grant for file in files for grant in file.grants]


def backup_source(path: str, store: Store, selection: Selection, *, quiet: bool) -> Source:
    """Raises CommandFailed."""
    manifest, problems = checked(store)
    if problems or manifest is None:
        message = f"{path} is not a valid backup: {problems[0]}"
        raise CommandFailed("DAMAGED", message, fields={"problems": problems})
    if not quiet:
        note_per_shard(manifest)
    restoring = [name for name in manifest.restoring if not selection.only or name in selection.only]
    manifest, without_policy = selection.of(manifest), selection.without_policy(manifest)
    keyspaces = []
    for keyspace in manifest.keyspaces:
        pieces = [piece for piece in manifest.pieces if piece.header.keyspace == keyspace.number]
        keyspaces.append(KeyspaceSource(keyspace, _Pieces(store, pieces), manifest))
    incomplete = partly_restored(restoring, "use an earlier backup")
    return Source(manifest, keyspaces, incomplete=incomplete, without_policy=without_policy)


def partly_restored(keyspaces: list[str], remedy: str) -> CommandFailed | None:
    """Warns at once, and returns the error for the end of the restore."""
    note_restoring(keyspaces)
    message = f"copied during an unfinished restore, so keys may be missing: {', '.join(keyspaces[:20])}"
    hint = f"all that was copied is restored; for the rest, delete those keyspaces and {remedy}"
    return CommandFailed("INCOMPLETE", message, hint=hint, fields={"restoring": keyspaces}) if keyspaces else None
