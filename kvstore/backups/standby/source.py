"""Finds what a standby has to apply next. Every call blocks, and may raise the archive's errors.

Invariant: increments are used only if they link to the very cut that the keyspace has, and include any that it has
           begun. Otherwise the keyspace is loaded again.
Invariant: a keyspace never goes back: neither to an earlier cut of its series, as an older copy of the archive would
           offer, nor to a series of an earlier period.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.catalog import Archive, Chain, NoArchive, Series
from kvstore.backups.archive.cuts import ClusterManifest, Cut, IdleRecord
from kvstore.backups.archive.histories import history_at
from kvstore.backups.archive.location import read_histories
from kvstore.backups.archive.ownership import current_histories, is_related
from kvstore.backups.archive.retention import DELETED
from kvstore.backups.archive.view import revision_of
from kvstore.backups.backup.store import Store
from kvstore.base.site import OWN, AppliedCut
from kvstore.remote.failure import CommandFailed


class Step(NamedTuple):
    head: Cut
    chain: Chain  # its increments since the applied cut, or all that it needs

    @property
    def is_load(self) -> bool:
        return self.chain[0].kind == "base"


@dataclass(frozen=True)
class Source:
    """One history of an archive, with the newest manifest and idle record at the time of `open`."""

    archive: Archive
    manifest: ClusterManifest
    idle: IdleRecord | None
    branches: Mapping[str, Archive]  # the other histories that one of its clusters has written to, by id

    @classmethod
    def open(cls, location: Store, history: str | None, lineage: Sequence[str], *, prefer: str = "") -> Source:
        """The history that one of `lineage` has written to, if that is given.

        Among several, `prefer` is the id of an archive, or of its owner. Also raises CommandFailed.
        """
        histories, unreadable = read_histories(location)
        found = {name: one.newest for name, one in current_histories(histories).items() if history in (None, name)}
        if not found:
            raise next(iter(unreadable.values()), NoArchive(f"there is no {'such history' if history else 'archive'}"))
        names = [name for name, one in found.items() if not lineage or is_related(one, lineage[0], lineage[1:])]
        if not names:
            owner = next(iter(found.values())).cluster
            message = f"the archive belongs to cluster {owner}, which is not related to this cluster's data"
            raise CommandFailed("REFUSED", message, hint="check the archive's URL")
        names = [name for name in names if prefer in (found[name].archive, found[name].cluster)] or names
        if len(names) > 1:
            hint = "choose one with --history ID; kvctl archive list shows their clusters and times"
            raise CommandFailed("REFUSED", f"the archive holds several histories: {', '.join(names)}", hint=hint)
        archive = Archive(history_at(location, names[0]))
        manifest = archive.cluster_at()  # an older one is no substitute: it may have a revoked credential
        archive.id = manifest.archive
        branches = {
            name: Archive(history_at(location, name))
            for name, one in found.items()
            if name != names[0] and is_related(one, manifest.cluster, manifest.earlier)
        }
        return cls(archive, manifest, archive.idle_record(), branches)

    def is_outdated(self) -> bool:
        """Whether there is a later manifest or idle record. That costs two listings."""
        store = self.archive.store
        known = [cuts.cut_name(cuts.CLUSTER, self.manifest.number)], [cuts.idle_name(self.idle)] if self.idle else []
        return (store.list(f"cuts/{cuts.CLUSTER}/", known[0][0]), store.list("idle/")[-1:]) != known

    def last_cuts(self) -> list[Cut]:
        """The newest intact base or increment of each series, oldest first. It reads every series."""
        return sorted(self.archive.last_cuts(), key=lambda cut: cut.order)

    @cached_property
    def _former_series(self) -> dict[str, str]:
        return {cut.keyspace.name: cut.keyspace.series for cut in self.last_cuts()}

    def series_for(self, name: str, listed: str) -> str:
        """The series with the keyspace's newest cut. Until a new period has a base, that is a former period's."""
        if self.archive.series(listed).numbers:
            return listed
        former = self._former_series.get(name)
        return listed if former is None or self.is_deleted(former) else former

    def is_deleted(self, series: str) -> bool:
        head = self.archive.newest(self.archive.series(series))
        return head is not None and head.kind == "end" and head.reason == DELETED

    def later_branch(self) -> str:
        """The id of one that was written after this history, if there is any."""
        written_ms = self.archive.latest_ms() if self.branches else 0
        return next((name for name, one in self.branches.items() if one.latest_ms() > written_ms), "")

    def require_whole_cluster(self) -> None:
        """Raises CommandFailed."""
        if self.manifest.only:
            message = "the archive's follower runs with --only, so it stores no credentials, limits or other keyspaces"
            raise CommandFailed("REFUSED", message, hint="a standby needs a follower without that option")
        if self.manifest.format < cuts.LINEAGE_FORMAT:
            raise CommandFailed("REFUSED", "the archive does not list its keyspaces", hint="upgrade the active site")

    def current_ms(self, applied: AppliedCut) -> int:
        """When the keyspace was last known to equal that cut."""
        number, until_ms = self._seen(applied.series) if applied.archive == self.archive.id else (0, 0)
        return max(applied.time_ms, until_ms if number == applied.number else 0)

    def _seen(self, series: str) -> tuple[int, int]:
        return self.idle.unchanged.get(series, (0, 0)) if self.idle else (0, 0)

    def is_last(self, series: str, applied: AppliedCut | None) -> bool:
        """Whether that is the cut that a demoted owner has named as its last, or a later one."""
        number, checksum = self.manifest.released[series]
        if applied is None or not applied.is_whole or (applied.archive, applied.series) != (self.archive.id, series):
            return False
        return applied.checksum == checksum or applied.number > number

    def step(self, series_id: str, applied: AppliedCut | None, *, may_skip_base: bool = True) -> Step | None:
        """None if the keyspace has the series' newest cut or a later state, or if there is no cut yet."""
        archive = self.archive
        series = archive.series(series_id)
        head = self._head(series)
        if applied and applied.checksum == OWN and applied.series == series_id:
            return None
        if applied and (applied.archive, applied.series) != (archive.id, series_id):
            if head and applied.series == series_id and revision_of(head) < applied.revision:
                raise BackupDamaged("the archive's newest cut is older than the one that the standby has")
            if head and applied.archive == archive.id and head.order < (applied.period, applied.time_ms):
                return None
            applied = None
        if applied and not applied.checksum:
            applied = None
        if head and applied and head.number < applied.number:
            raise BackupDamaged(f"{cuts.cut_name(series_id, applied.number)} is missing, although it has been applied")
        if head is None or (applied and applied.is_whole and head.checksum == applied.checksum):
            if (number := self._seen(series_id)[0]) > series.last:
                raise BackupDamaged(f"{cuts.cut_name(series_id, number)} is missing")
            return None
        if applied and revision_of(head) < applied.revision:
            raise BackupDamaged(f"{cuts.cut_name(series_id, head.number)} lacks writes that the standby has")
        increments = self._increments(series, applied, head) if applied and may_skip_base else ()
        return Step(head, increments or archive.chain(series, head.number))

    def may_have_more(self, series: str, applied: AppliedCut | None, *, trusts_record: bool) -> bool:
        """It costs one short listing, or none if the idle record is trusted, and calls the keyspace idle."""
        if applied is None or not applied.is_whole or (applied.archive, applied.series) != (self.archive.id, series):
            return True
        number, until_ms = self._seen(series)
        if number > applied.number or (series in self.manifest.released and not self.is_last(series, applied)):
            return True
        if trusts_record and number == applied.number and until_ms > applied.time_ms:
            return False
        return bool(self.archive.store.list(f"cuts/{series}/", cuts.cut_name(series, applied.number + 1)))

    def _head(self, series: Series) -> Cut | None:
        newest = (self.archive.cut(series.id, number) for number in reversed(series.numbers))
        return next((cut for cut in newest if cut.kind != "end"), None)

    def _increments(self, series: Series, applied: AppliedCut, head: Cut) -> Chain:
        if applied.number < max(series.floor, head.base):
            return ()
        chain = tuple(self.archive.cut(series.id, number) for number in range(applied.number + 1, head.number + 1))
        checksums = [applied.checksum, *(cut.checksum for cut in chain)]
        is_linked = [cut.previous for cut in chain] == checksums[:-1] and all(cut.kind == "increment" for cut in chain)
        return chain if is_linked and applied.target in ("", *checksums) else ()
