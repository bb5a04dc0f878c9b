"""Presents an archive at one time to a restore, as the full backup that it is equivalent to.

Invariant: a keyspace's origin depends only on its cut, so a rerun recognizes it even after a new base was merged.
Invariant: the chain and the increments of at most one keyspace are in memory or in temporary files.
"""

import hashlib
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from msgspec.structs import replace

from kvstore import __version__
from kvstore.backup_format.changes import Row
from kvstore.backup_format.frames import BackupDamaged, LeaseGrant
from kvstore.backup_format.piece import PieceInfo
from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive.catalog import Chain, NoArchive
from kvstore.backups.archive.cuts import HISTORIES, ClusterManifest
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.archive.merge import Merge
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.files import MANIFEST
from kvstore.backups.backup.manifest import Keyspace, Manifest
from kvstore.backups.backup.piece_files import PARALLEL, Advance
from kvstore.backups.backup.store import Store
from kvstore.backups.cluster.archive_reports import location_of
from kvstore.backups.restore.cuts import (
    Chosen,
    check_newest,
    check_time,
    choose_cuts,
    lacking_at,
    naming_intact,
    pruned,
    selects,
    shortfall,
    stop_if_interrupted,
    warn_of_newer_data,
)
from kvstore.backups.restore.records import KeyspaceSource, aged
from kvstore.backups.restore.revocations import unrevoked
from kvstore.backups.restore.scope import Selection
from kvstore.backups.restore.source import Source, partly_restored
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.base.policy_document import CredentialEntry, PolicyDocument
from kvstore.base.times import format_ms
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import ShowProgress, counting, warn


def is_archive(url: str) -> bool:
    """Whether this is a URL, or a directory with an archive's folders."""
    path = Path(url)
    if not path.exists():
        return "://" in url or url.lower().startswith("s3:")
    return not (path / MANIFEST).exists() and any((path / name).is_dir() for name in ("cuts", "pieces", HISTORIES))


def parallel_for(url: str) -> int:
    """Threads only slow down local reads."""
    return PARALLEL if "://" in url else 1


@contextmanager
def archive_source(
    url: str, location: Store, store: Store, time_ms: int | None, selection: Selection, show: ShowProgress
) -> Iterator[Source]:
    """`store` is a history of `location`. Raises CommandFailed, BackupDamaged and the store's errors."""
    archive, began_ms = ArchiveView(store, parallel_for(url)), time.time_ns() // 1_000_000
    try:
        chosen = choose_cuts(archive, time_ms, selection.only)
    except NoArchive:
        raise CommandFailed("NOT_FOUND", f"there is no archive at {url}", exit_code=failure.NOT_FOUND) from None
    # An older manifest is no replacement: it could restore a revoked credential.
    if not selection.only and (damage := archive.cluster_damage(time_ms)):
        hint = "credentials, limits and settings cannot be read; --only restores the data of keyspaces"
        raise CommandFailed("DAMAGED", damage, hint=hint)
    if selection.is_full:
        with suppress(BackupDamaged):  # whatever the clocks say, a write that this restore has seen came before it
            began_ms = max(began_ms, archive.latest_ms())
    cluster = archive.cluster_at(time_ms)
    credentials = cluster.policy.credentials
    if selection.is_full and selection.credentials:
        credentials = unrevoked(location, archive, cluster)
    whole = _manifest(cluster, chosen, credentials)
    manifest = selection.of(whole)
    loader = _Loader(archive, parallel_for(url))
    contents = [_Merged(one, loader) for one in chosen]
    keyspaces, cuts, seen = [], {}, _highest_revisions(location, archive)
    for keyspace, cut, merged in zip(manifest.keyspaces, (one.cut for one in chosen), contents, strict=True):
        checksum = hashlib.sha256(f"{cut.keyspace.series} {cut.time_ms} {cut.snapshot}".encode()).hexdigest()
        origin = replace(manifest, begun_ms=cut.time_ms, checksum=checksum)
        highest = max(seen.get(name, (0, 0)) for name in (keyspace.name, cut.keyspace.name))
        keyspaces.append(KeyspaceSource(keyspace, merged, origin, highest))
        cuts[keyspace.name] = {"time": format_ms(cut.time_ms), "number": cut.number, "keyspace": cut.keyspace.name}
    at_ms = time_ms
    if at_ms is None:
        at_ms = manifest.ended_ms if selection.only else max(manifest.ended_ms, cluster.time_ms)
        check_newest(archive, chosen, at_ms)
        warn_of_newer_data(archive, [one.cut for one in chosen], None)
    lacking = lacking_at(archive, [one.cut for one in chosen], at_ms, selection)
    if time_ms is not None:
        check_time(archive, lacking, selection)
    restoring = [one.cut.keyspace.name for one in chosen if one.cut.keyspace.restoring]
    incomplete = partly_restored(restoring, "restore a time before that restore began")
    try:
        yield Source(
            replace(manifest, pieces=_verified(archive, chosen, contents, show)),
            keyspaces,
            selection,
            cluster.checksum,
            began_ms,
            cuts,
            location_of(url),
            at=format_ms(at_ms),
            without_grants=selection.without_grants(whole),
            partial=selection.renamed(restoring),
            at_resumes=time_ms is not None or selects(archive, at_ms, chosen),
            is_stale=bool(lacking),
            clusters=(archive.cluster_at().cluster,),
            incomplete=incomplete or (None if selection.only else shortfall(archive, time_ms, selection)),
        )
    except BackupDamaged:
        for cut in (one.cut for one in chosen):
            if archive.was_pruned(cut.keyspace.name, cut.time_ms):
                raise pruned(cut.keyspace.name) from None
        raise
    except ScratchFailed as error:
        raise CommandFailed("DISK", str(error)) from None
    finally:
        loader.release()


def _highest_revisions(location: Store, chosen: ArchiveView) -> dict[str, tuple[int, int]]:
    """Over all histories: a client of any of their clusters may still hold a fencing token."""
    found = chosen.highest_revisions()
    histories = histories_in(location)
    for history, store in histories.items() if len(histories) > 1 else ():
        try:
            for name, seen in ArchiveView(store).highest_revisions().items():
                found[name] = max(seen, found.get(name, seen))
        except (BackupDamaged, KeyMismatch, NoArchive) as error:
            warn(f"new revisions may not be above those of history {history}, which is damaged: {str(error)!r}")
    return found


def _manifest(cluster: ClusterManifest, chosen: list[Chosen], credentials: tuple[CredentialEntry, ...]) -> Manifest:
    """Without pieces or checksum."""
    keyspaces = []
    for one in chosen:
        info = one.cut.keyspace
        # Without the cluster's settings, the factor in effect is recorded as an override, as in a backup.
        factor = info.replication_factor if cluster.only else cluster.settings.get(FACTOR_PREFIX + info.name)
        keyspaces.append(
            Keyspace(
                name=info.name,
                number=info.number,
                revision=one.revision,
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
        begun_ms=min(one.cut.time_ms for one in chosen),
        ended_ms=max(one.cut.time_ms for one in chosen),
        keyspaces=tuple(keyspaces),
        settings=cluster.settings,
        pieces=(),
        stored_policy=PolicyDocument(credentials, tenants),
    )


def _with_downtime(chain: Chain) -> Chain:
    """A follower vouches only for the time that it has measured. Its outages count towards TTLs too."""
    return chain[0], *(
        replace(cut, elapsed_ms=max(cut.elapsed_ms, cut.time_ms - before.time_ms)) for before, cut in pairwise(chain)
    )


class _Loader:
    """Holds the chain and the increments of the keyspace that was used last."""

    def __init__(self, archive: ArchiveView, parallel: int) -> None:
        self._archive = archive
        self._parallel = parallel
        self._held: tuple[Chosen, Merge] | None = None

    def merge(self, chosen: Chosen) -> Merge:
        if self._held is None or self._held[0] is not chosen:
            self.release()
            chain = self._archive.chain(chosen.series, chosen.cut.number)
            self._held = chosen, Merge(self._archive.store, _with_downtime(chain), parallel=self._parallel)
        return self._held[1]

    def release(self) -> None:
        if self._held is not None:
            self._held[1].release()
            self._held = None


class _Merged:
    """A keyspace's contents."""

    def __init__(self, chosen: Chosen, loader: _Loader) -> None:
        self._chosen = chosen
        self._loader = loader

    def _loaded(self, advance: Advance = lambda *_: stop_if_interrupted()) -> Merge:
        merge = self._loader.merge(self._chosen)
        merge.load(advance)
        return merge

    def rows(self, now_ms: Callable[[], int] | None = None) -> Iterator[Row]:
        cut = self._chosen.cut
        return aged(self._loaded().rows(), cut.time_ms + cut.read_ms, now_ms)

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


def _verified(
    archive: ArchiveView, chosen: list[Chosen], contents: list[_Merged], show: ShowProgress
) -> tuple[PieceInfo, ...]:
    """The first keyspace is verified last, so that it is still loaded when it is written."""
    totals = []
    with show("verifying", total_bytes=sum(one.size for one in chosen)) as progress:
        count = counting(progress)

        def advance(records: int, size: int) -> None:
            stop_if_interrupted()
            count(records, size)

        for one, merged in zip(reversed(chosen), reversed(contents), strict=True):
            with naming_intact(archive, one.cut.keyspace.name, one.cut.time_ms):
                totals.append(merged.verified(advance))
    return tuple(reversed(totals))
