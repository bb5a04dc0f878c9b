"""Presents an archive at one time to `kvctl restore`, as the full backup that it is equivalent to.

Invariant: a keyspace's origin depends only on its cut, so a rerun recognizes it even after a new base was merged.
Invariant: the increments of at most one keyspace are in memory or in temporary files.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from kvstore import __version__
from kvstore.archive.catalog import Chain, NoArchive, NotRestorable
from kvstore.archive.cuts import HISTORIES, ClusterManifest
from kvstore.archive.histories import histories_in
from kvstore.archive.merge import Merge
from kvstore.archive.view import ArchiveView
from kvstore.backup.changes import Row
from kvstore.backup.encryption import KeyMismatch, NotEncrypted
from kvstore.backup.files import MANIFEST
from kvstore.backup.frames import BackupDamaged, LeaseGrant
from kvstore.backup.manifest import Keyspace, Manifest
from kvstore.backup.piece import PieceInfo
from kvstore.backup.piece_files import PARALLEL, Advance
from kvstore.backup.scratch import ScratchFailed
from kvstore.backup.store import Store
from kvstore.base.policy_document import PolicyDocument
from kvstore.base.times import format_ms
from kvstore.cli import failure
from kvstore.cli.backups.restore_scope import Selection
from kvstore.cli.backups.restore_source import KeyspaceSource, Source
from kvstore.cli.failure import CommandFailed
from kvstore.cli.progress import Progress
from kvstore.cli.render import note
from kvstore.meta.desired_state import FACTOR_PREFIX


def is_archive(url: str) -> bool:
    """Whether this is a URL, or a directory with an archive's folders."""
    path = Path(url)
    if not path.exists():
        return "://" in url or url.lower().startswith("s3:")
    return not (path / MANIFEST).exists() and any((path / name).is_dir() for name in ("cuts", "pieces", HISTORIES))


def parallel_for(url: str) -> int:
    """Threads only slow down local reads."""
    return PARALLEL if "://" in url else 1


def stop_if_interrupted() -> None:
    """For long blocking work: Ctrl-C cancels the task, which otherwise takes effect only at its next await."""
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError


@contextmanager
def archive_source(
    url: str, location: Store, store: Store, time_ms: int | None, selection: Selection
) -> Iterator[Source]:
    """`store` is a history of `location`. Raises CommandFailed, BackupDamaged and the store's errors."""
    archive = ArchiveView(store, parallel_for(url))
    try:
        chains = _resolve(archive, time_ms, selection.only)
    except NoArchive:
        raise CommandFailed("NOT_FOUND", f"there is no archive at {url}", exit_code=failure.NOT_FOUND) from None
    # An older manifest is no replacement: it could restore a revoked credential.
    if not selection.only and (damage := archive.cluster_damage(time_ms)):
        hint = "credentials, limits and settings cannot be read; --only restores the data of keyspaces"
        raise CommandFailed("DAMAGED", damage, hint=hint)
    cluster = archive.cluster_at(time_ms)
    manifest = selection.of(_manifest(cluster, chains))
    in_use: list[Merge] = []
    contents = [_Merged(Merge(store, chain, parallel=parallel_for(url)), in_use) for chain in chains]
    keyspaces, cuts, seen = [], {}, _highest_revisions(location, archive)
    for keyspace, chain, merged in zip(manifest.keyspaces, chains, contents, strict=True):
        cut = chain[-1]
        checksum = hashlib.sha256(f"{cut.keyspace.series} {cut.time_ms} {cut.snapshot}".encode()).hexdigest()
        origin = replace(manifest, begun_ms=cut.time_ms, checksum=checksum)
        highest = max(seen.get(name, (0, 0)) for name in (keyspace.name, cut.keyspace.name))
        keyspaces.append(KeyspaceSource(keyspace, merged, origin, highest))
        cuts[keyspace.name] = {"time": format_ms(cut.time_ms), "number": cut.number, "keyspace": cut.keyspace.name}
    newest_ms = manifest.ended_ms if selection.only else max(manifest.ended_ms, cluster.time_ms)
    at = format_ms(newest_ms if time_ms is None else time_ms)
    if time_ms is None:
        _warn_of_stale(archive, chains, cluster.grace_ms)
    try:
        totals = _verified(archive, chains, contents)
        missing = [] if selection.only else archive.without_cut(time_ms)
        yield Source(replace(manifest, pieces=totals), keyspaces, cuts, at, (archive.cluster_at().cluster,), missing)
    except ScratchFailed as error:
        raise CommandFailed("DISK", str(error)) from None
    finally:
        for merge in in_use:
            merge.release()


def _warn_of_stale(archive: ArchiveView, chains: list[Chain], grace_ms: int) -> None:
    """A keyspace's cuts end early if they kept failing, or if a later follower left it out with --only."""
    ends = {span.keyspace.series: span.to_ms for span in archive.spans()}
    newest_ms = max(ends.values())
    for keyspace in (chain[-1].keyspace for chain in chains):
        if (end_ms := ends[keyspace.series]) + grace_ms < newest_ms:
            note(
                f"warning: keyspace {keyspace.name!r} was archived only until {format_ms(end_ms)}, "
                f"and others until {format_ms(newest_ms)}"
            )


def _highest_revisions(location: Store, chosen: ArchiveView) -> dict[str, tuple[int, int]]:
    """Over all histories: a client of any of their clusters may still hold a fencing token."""
    found = chosen.highest_revisions()
    histories = histories_in(location)
    for history, store in histories.items() if len(histories) > 1 else ():
        try:
            for name, seen in ArchiveView(store).highest_revisions().items():
                found[name] = max(seen, found.get(name, seen))
        except (BackupDamaged, KeyMismatch, NoArchive) as error:
            note(
                f"warning: new revisions may not be above those of history {history}, which is damaged: {str(error)!r}"
            )
    return found


@contextmanager
def _naming_intact(archive: ArchiveView, keyspace: str, time_ms: int | None) -> Iterator[None]:
    """Turn damage to a keyspace's chain into an error that says which earlier time can be restored."""
    try:
        yield
    except (BackupDamaged, NotEncrypted) as error:
        intact_ms = archive.newest_intact_ms(keyspace, time_ms, lambda _size: stop_if_interrupted())
        intact = None if intact_ms is None else format_ms(intact_ms)
        hint = f"is intact up to --at {intact}" if intact else "has no earlier cut that is intact"
        raise CommandFailed(
            "DAMAGED",
            str(error),
            hint=f"keyspace {keyspace} {hint}; --only restores others; kvctl archive list --check shows all losses",
            fields={"keyspace": keyspace, "newest_intact": intact},
        ) from None


def _resolve(archive: ArchiveView, time_ms: int | None, only: tuple[str, ...]) -> list[Chain]:
    """In the order of the keyspaces' names."""
    newest = {span.keyspace.name: span for span in archive.spans()}
    damage = archive.damage_at(time_ms)
    # A damaged series has no known name. It cannot be a keyspace that is alive in another series at the time.
    if damage and (not only or any(name not in newest or newest[name].ended for name in only)):
        raise CommandFailed("DAMAGED", damage[0], hint="run kvctl archive verify; --only restores intact keyspaces")
    for name in only:
        if name not in newest:
            hint = f"it holds {', '.join(list(newest)[:20]) or 'none yet'}"
            raise CommandFailed(
                "NOT_FOUND", f"the archive has no keyspace {name!r}", hint=hint, exit_code=failure.NOT_FOUND
            )
    chains, subject = [], None
    try:
        for subject in sorted(set(only)) or archive.keyspaces(time_ms):
            with _naming_intact(archive, subject, time_ms):
                chains.append(archive.resolve(subject, time_ms))
        if not chains:
            raise NotRestorable("the archive has no cut of an existing keyspace")
    except NotRestorable as error:
        if damage:
            raise CommandFailed("DAMAGED", damage[0]) from None
        nearest = [] if time_ms is None else [format_ms(one) for one in archive.nearest_ms(time_ms, subject)]
        hints = [f"the nearest --at is {' or '.join(nearest)}"] if nearest else []
        hints += ["--only leaves out a keyspace"] if subject and not only else []
        hint = "; ".join([*hints, "kvctl archive list shows the restorable ranges"])
        raise CommandFailed("NOT_RESTORABLE", str(error), hint=hint, fields={"nearest": nearest}) from None
    for problem in damage:
        note(f"warning: another keyspace is damaged: {problem!r}")
    return chains


def _manifest(cluster: ClusterManifest, chains: list[Chain]) -> Manifest:
    """Without pieces or checksum."""
    keyspaces = []
    for chain in chains:
        info = chain[-1].keyspace
        # Without the cluster's settings, the factor in effect is recorded as an override, as in a backup.
        factor = info.replication_factor if cluster.only else cluster.settings.get(FACTOR_PREFIX + info.name)
        keyspaces.append(
            Keyspace(
                name=info.name,
                number=info.number,
                revision=max(piece.header.revision for cut in chain for piece in cut.pieces),
                records=0,
                replication_factor=factor,
                stored_settings=info.settings,
            )
        )
    names = {keyspace.name for keyspace in keyspaces}
    tenants = tuple(one for one in cluster.policy.tenants if one.keyspace in names)
    return Manifest(
        program=__version__,
        cluster=cluster.cluster,
        begun_ms=min(chain[-1].time_ms for chain in chains),
        ended_ms=max(chain[-1].time_ms for chain in chains),
        keyspaces=tuple(keyspaces),
        settings=cluster.settings,
        pieces=(),
        stored_policy=PolicyDocument(cluster.policy.credentials, tenants),
    )


class _Merged:
    """A keyspace's contents. `in_use` is shared by all, and holds the one merge that has its increments loaded."""

    def __init__(self, merge: Merge, in_use: list[Merge]) -> None:
        self._merge = merge
        self._in_use = in_use

    def _loaded(self, advance: Advance = lambda *_: stop_if_interrupted()) -> Merge:
        if self._in_use and self._in_use[0] is not self._merge:
            self._in_use[0].release()
        self._in_use[:] = [self._merge]
        self._merge.load(advance)
        return self._merge

    def rows(self) -> Iterator[Row]:
        return self._loaded().rows()

    def leases(self) -> list[LeaseGrant]:
        return self._loaded().leases()  # loading after the grants would use up their TTLs

    def verified(self, advance: Advance) -> PieceInfo:
        """Read every file. Returns the totals, as one piece that exists nowhere."""
        merge = self._loaded(advance)
        records = size = expiring = 0
        for key, record, ttl_ms, lease in merge.rows(advance):
            records += 1
            size += len(key) + len(record)
            if ttl_ms or lease:
                expiring += 1
        header, leases = merge.parts[0].piece.header, len(merge.leases())
        return PieceInfo(
            file="",
            sha256="",
            file_bytes=0,
            records=records,
            size=size,
            header=header,
            expiring=expiring,
            leases=leases,
        )


def _verified(archive: ArchiveView, chains: list[Chain], contents: list[_Merged]) -> tuple[PieceInfo, ...]:
    """The first keyspace is verified last, so that it is still loaded when it is written."""
    position, totals = 0, []
    with Progress("verifying", total_bytes=sum(cut.size for chain in chains for cut in chain)) as progress:

        def advance(records: int, size: int) -> None:
            nonlocal position
            stop_if_interrupted()
            position += size
            progress.advance(keys=records, position=position)

        for chain, merged in zip(reversed(chains), reversed(contents), strict=True):
            with _naming_intact(archive, chain[-1].keyspace.name, chain[-1].time_ms):
                totals.append(merged.verified(advance))
    return tuple(reversed(totals))
