"""What the archive says about promoting a cluster, and the refusals that follow. It changes nothing.

Invariant: without `failover`, no other site can be serving: the archive's owner is demoted, or is this cluster.
Invariant: without `force`, the cluster lacks no cut that is known to exist, in any related history, unless its restore
           has chosen an earlier one.
Invariant: even with `force`, a standby that has loaded nothing is promoted only if its archive has not been begun.
"""

from functools import partial

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.catalog import NoArchive, NotRestorable
from kvstore.backups.archive.cluster import Descent
from kvstore.backups.archive.cuts import ClusterManifest, Cut
from kvstore.backups.archive.ownership import is_after_copy, is_former_owner, is_replaced
from kvstore.backups.archive.rollback import later_period
from kvstore.backups.backup.store import StoreError
from kvstore.backups.cluster.archive_reports import location_of
from kvstore.backups.standby.demotion import last_order
from kvstore.backups.standby.ledger import persistently
from kvstore.backups.standby.link import Link
from kvstore.backups.standby.source import Source
from kvstore.base.ids import family_of
from kvstore.base.site import Following
from kvstore.base.times import format_ms
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import warn

SAME_INCIDENT_MS = 600_000  # a second failover this soon is more likely a second operator than a second loss
UNREADABLE = (StoreError, BackupDamaged, NotRestorable, OSError)  # a wrong key is a mistake, which force must not hide
_DEMOTE_FIRST = (
    "run kvctl standby demote on the active site first; if that site is lost, --failover promotes this one "
    "without its writes since its last cuts"
)


class PromotionChecks:
    """Call `read_archive` first. A refusal is a CommandFailed; the coroutines also raise KVError and KeyMismatch."""

    def __init__(self, link: Link, *, failover: bool, force: bool) -> None:
        self._link = link
        self._ledger = link.ledger
        self._failover = failover
        self._force = force
        self._descent = Descent()  # not of a standby
        self.lineage: list[str] = []  # the clusters whose data this one has
        self.source: Source | None = None  # None if the archive cannot be read
        self.last_cuts: list[Cut] = []  # of its series

    def unless_forced(self, problem: str, hint: str) -> None:
        if not self._force:
            raise CommandFailed("REFUSED", problem, hint=hint)
        warn(problem)

    def require_failover(self, problem: str, hint: str = _DEMOTE_FIRST) -> None:
        if not self._failover:
            raise CommandFailed("REFUSED", problem, hint=hint)

    async def read_archive(self) -> None:
        ledger, link = self._ledger, self._link
        if (following := ledger.following) is not None:
            self.lineage, prefer = [following.source] if following.source else [], following.archive
        else:
            self._descent = await persistently(link.cluster.descent)
            self.lineage, prefer = [ledger.cluster, *self._descent.ancestors], ledger.cluster
        try:
            source = await link.source(*self.lineage, prefer=prefer)
            self.last_cuts, self.source = await link.blocking(source.last_cuts), source
        except UNREADABLE as error:
            if ledger.role == "active" and not ledger.paired:  # it has nothing to gain but the mark
                raise
            if following is not None and not (following.source or ledger.cuts):
                self._check_unbegun(following, error)
            hint = "check the URL and its options; if the archive is lost, --force goes on with the cluster as it is"
            self.unless_forced(
                f"cannot read the archive, so it is not marked and no other site is fenced: {error}", hint
            )

    def _check_unbegun(self, following: Following, error: Exception) -> None:
        """An empty site that served would tell its clients that their keys do not exist."""
        is_followed = following.location in ("", location_of(self._link.url))
        if following.archive or not is_followed or not isinstance(error, NoArchive):
            problem = f"the standby has loaded nothing, and cannot read the archive: {error}"
            raise CommandFailed("REFUSED", problem, hint="check the URL and its options; see kvctl standby status")

    async def stays_active(self) -> bool:
        """Whether an active cluster needs no new period. One that has only marked the archive was interrupted."""
        if (source := self.source) is None:
            return True
        if source.manifest.cluster != self._ledger.cluster or self._ledger.paired not in ("", source.archive.id):
            return False
        own = {one.series for one in (await persistently(self._link.cluster.survey)).keyspaces}
        has_begun = self._descent.is_promoted or not own.isdisjoint(source.manifest.keyspaces)
        return has_begun and not await self._why_behind(source)

    async def is_outdated(self) -> bool:
        """Of an interrupted promotion: another site was promoted since, or this one is back from a snapshot."""
        if (source := self.source) is None:
            return False
        return is_replaced(source.manifest, self._ledger.cluster, self._descent) or bool(await self._why_behind(source))

    async def _why_behind(self, source: Source) -> str:
        return await persistently(partial(self._link.why_behind, source, self.last_cuts))

    async def check_branches(self) -> None:
        if self.source is None:
            return
        try:
            later = await self._link.blocking(self.source.later_branch)
        except UNREADABLE as error:
            hint = "repeat the command, or pass --force to give up any later cuts there"
            return self.unless_forced(f"cannot read the archive's other histories: {error}", hint)
        if later:
            self.unless_forced(
                f"another cluster has continued this one's data in history {later}, which has later cuts",
                f"run kvctl standby follow --history {later} here first, or pass --force to give their writes up",
            )

    def check_location(self) -> None:
        """A copy of an archive has its id. Each site's service would go on in a different one."""
        following = self._ledger.following
        if following and following.location not in ("", location_of(self._link.url)):
            hint = "name the archive as the applier does; if it has moved, first restart the applier with this URL"
            self.unless_forced(f"the standby follows {following.location}, which may be another copy", hint)

    async def check_owner(self) -> None:
        ledger, source = self._ledger, self.source
        if source is None:
            hint = "add --failover, once you know that no other site serves clients"
            self.require_failover("the archive does not show that the other site was demoted", hint)
            if ledger.role == "demoted":
                warn("the archive still shows this cluster as demoted: promote no standby until its follower has run")
            return
        manifest, owner = source.manifest, source.manifest.cluster
        if ledger.role in ("active", "fenced") and is_replaced(manifest, ledger.cluster, self._descent):
            hint = "send the clients there, and make this site the standby with kvctl backup and kvctl standby demote"
            self.require_failover(f"cluster {owner} was promoted in this one's place", hint)
        if not manifest.released:
            await self._check_undemoted(manifest)
        if ledger.role == "standby":
            return
        if ledger.paired not in ("", source.archive.id):
            hint = "check the URL; if that archive is lost, pass --force"
            self.unless_forced("this cluster shares another archive with its standby", hint)
        if lacking := await self._lacking(source):
            hint = (
                "promote the standby instead; or demote this cluster, and let kvctl standby follow load them; "
                "or restore the archive again; --force gives those writes up"
            )
            self.unless_forced(lacking, hint)

    async def _check_undemoted(self, manifest: ClusterManifest) -> None:
        ledger = self._ledger
        own = [cut for cut in self.last_cuts if cut.keyspace.cluster == ledger.cluster]
        if manifest.cluster != ledger.cluster:
            self.require_failover(f"cluster {manifest.cluster} was not demoted, so it may still be serving")
            if ledger.role == "standby":
                await self._check_other_standby(manifest)
        elif ledger.role == "standby" and later_period(ledger.period, own):
            self.require_failover("this cluster has forgotten that it was promoted")

    async def _check_other_standby(self, manifest: ClusterManifest) -> None:
        """Of two standbys, one may have replaced the lost site already."""
        ledger = self._ledger
        former, at_ms = max(manifest.replaced.items(), key=lambda mark: mark[1], default=("", 0))
        was_waiting = family_of(former) != family_of(ledger.cluster) and ledger.since_ms < at_ms
        if was_waiting and await ledger.time_ms() < at_ms + SAME_INCIDENT_MS:
            self.unless_forced(
                f"cluster {manifest.cluster} has already replaced cluster {former}, at {format_ms(at_ms)}",
                "send the clients there; if that site is lost as well, add --force",
            )

    async def _lacking(self, source: Source) -> str:
        """Says which stored cuts a cluster lacks that is no standby, if any."""
        ledger, manifest, owner = self._ledger, source.manifest, source.manifest.cluster
        if owner == ledger.cluster or is_former_owner(manifest, ledger.cluster, self._descent):
            reached = last_order(self.last_cuts, (ledger.cluster, ledger.period))
            if later := [cut for cut in self.last_cuts if cut.order > reached and self._is_after_copy(cut, source)]:
                return f"this cluster lacks the writes that cluster {later[-1].keyspace.cluster} has archived since"
            own = [cut for cut in self.last_cuts if cut.keyspace.active_period == (ledger.cluster, ledger.period)]
            behind = await persistently(partial(self._link.why_behind, source, own))
            return behind and f"this cluster is behind its archive: {behind}"
        if family_of(owner) not in map(family_of, self.lineage):
            return f"this cluster lacks the writes of cluster {owner}, which owns the archive"
        if any(is_after_copy(cut.time_ms, manifest, self._descent) for cut in self.last_cuts):
            return f"this cluster lacks the cuts that cluster {owner} has stored since this copy of it was begun"
        return ""

    def _is_after_copy(self, cut: Cut, source: Source) -> bool:
        """A restore has already accounted for the cuts from before it."""
        return not self._descent.began_ms or is_after_copy(cut.time_ms, source.manifest, self._descent)
