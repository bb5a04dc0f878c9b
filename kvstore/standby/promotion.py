"""Makes a standby, a demoted cluster or a restored one the active site.

The steps are: check the owner, apply the newest cuts, mark the archive, raise the revisions and set the timers, open
the shards, and admit clients. Only the cuts depend on the size of the data. The command can be repeated.

Invariant: without `failover`, no other site can be serving: the archive's owner is demoted, or is this cluster.
Invariant: without `force`, the cluster lacks no cut that is known to exist, in any related history, unless its restore
           has chosen an earlier one.
Invariant: even with `force`, no keyspace of a standby holds a part of a cut.
Invariant: no client is admitted before every shard's revision is above any that another site can have issued.
"""

import asyncio
import random
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from kvstore.archive.catalog import NotRestorable
from kvstore.archive.claim import Claim
from kvstore.archive.cluster import Descent, SiteView
from kvstore.archive.cuts import ClusterManifest, Cut
from kvstore.archive.ownership import is_after_copy, is_former_owner, is_replaced
from kvstore.archive.rollback import later_period
from kvstore.archive.view import revision_of
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.store import AlreadyExists, StoreError
from kvstore.base.ids import family_of
from kvstore.base.revision_floor import floor_above
from kvstore.base.site import OWN, AppliedCut
from kvstore.base.times import format_ms
from kvstore.operations.mirror import StartTimers
from kvstore.remote.archive_reports import location_of
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn
from kvstore.remote.rest_cluster import UNMARKED
from kvstore.restore.source import note_restoring
from kvstore.standby.applier import BUSY_REPORT_SECONDS, REPORT_SECONDS, Applier
from kvstore.standby.demotion import last_order
from kvstore.standby.greeter import Greeter
from kvstore.standby.ledger import patiently, persistently
from kvstore.standby.link import Link
from kvstore.standby.shards import announce_role, visit_shards
from kvstore.standby.source import Source

ROUNDS_MAX = 3  # a live owner never stops adding cuts
RACES_MAX = 10  # with other writers of the archive or the ledger
SILENT_SECONDS = 4 * BUSY_REPORT_SECONDS  # of an applier in the middle of a cut
POLL_SECONDS = 0.1
SAME_INCIDENT_MS = 600_000  # a second failover this soon is more likely a second operator than a second loss
NEXT_REPORT_SECONDS = 2 * REPORT_SECONDS  # within which a running applier shows itself, and loads a small keyspace
_UNREADABLE = (StoreError, BackupDamaged, NotRestorable, OSError)  # a wrong key is a mistake, which force must not hide


@dataclass(slots=True)
class Outcome:
    cuts: dict[str, AppliedCut] = field(default_factory=dict)  # by keyspace; only of a standby
    revisions: dict[str, int] = field(default_factory=dict)  # likewise: new ones are above these
    is_complete: bool = False  # it has every write that a demoted owner has acknowledged
    was_active: bool = False  # and the archive's owner, so at most it was opened
    was_closed: bool = False


class Promotion:
    """`run` and `check` raise CommandFailed, KVError and the archive's errors."""

    def __init__(self, link: Link, *, failover: bool = False, force: bool = False) -> None:
        self._link = link
        self._ledger = link.ledger
        self._failover = failover
        self._force = force
        self._outcome = Outcome()
        self._lineage: list[str] = []  # the clusters whose data this one has
        self._descent = Descent()  # not of a standby
        self._source: Source | None = None  # None if the archive cannot be read
        self._last_cuts: list[Cut] = []  # of its series
        self._marked_ms = 0

    async def check(self) -> None:
        """That a planned switch would promote the cluster. It changes nothing."""
        ledger, now = self._ledger, asyncio.get_running_loop().time
        await self._read_archive()
        await self._check_branches()
        self._check_location()
        turn, deadline = ledger.turn, now() + NEXT_REPORT_SECONDS
        # The applier must be alive, since its service will archive the new site. It may be loading a new keyspace.
        while (ledger.obstacle or ledger.turn == turn) and now() < deadline:
            if ledger.following is None or ledger.following.problem:
                break
            await asyncio.sleep(POLL_SECONDS)
            await ledger.read()
        if obstacle := ledger.obstacle or ("no applier is running" if ledger.turn == turn else ""):
            raise CommandFailed("REFUSED", obstacle, hint="see kvctl standby status")
        assert self._source is not None
        await self._link.blocking(partial(Greeter(ledger.cluster).try_writing, self._source))

    async def run(self) -> Outcome:
        ledger = self._ledger
        before = await persistently(self._link.cluster.site)
        await self._read_archive()
        if ledger.role == "promoting" and await self._is_outdated():
            await ledger.transit("fence")
        if ledger.role == "active" and await self._stays_active():
            await self._open(before)
            return Outcome(was_active=True, was_closed=before.is_closed)
        if ledger.role != "promoting":
            await self._check_branches()
            self._check_location()
            await self._check_owner()
            await (self._leave_standby() if ledger.role == "standby" else self._seal())
        await announce_role(ledger, self._link.session)
        await self._open()
        await ledger.transit("serve")
        with suppress(CommandFailed):  # the cluster then warns until a follower stores its cuts
            await ledger.rest.change("POST", "/v1/ancestors", {"clusters": [], "archive": location_of(self._link.url)})
        return self._outcome

    def _unless_forced(self, problem: str, hint: str) -> None:
        if not self._force:
            raise CommandFailed("REFUSED", problem, hint=hint)
        warn(problem)

    def _require_failover(self, problem: str) -> None:
        if not self._failover:
            hint = (
                "run kvctl standby demote on the active site first; if that site is lost, --failover promotes this one "
                "without its writes since its last cuts"
            )
            raise CommandFailed("REFUSED", problem, hint=hint)

    # -- the archive's owner

    async def _read_archive(self) -> None:
        ledger, link = self._ledger, self._link
        if (following := ledger.following) is not None:
            self._lineage, prefer = [following.source] if following.source else [], following.archive
        else:
            self._descent = await persistently(link.cluster.descent)
            self._lineage, prefer = [ledger.cluster, *self._descent.ancestors], ledger.cluster
        try:
            source = await link.source(*self._lineage, prefer=prefer)
            self._last_cuts, self._source = await link.blocking(source.last_cuts), source
        except _UNREADABLE as error:
            if ledger.role == "active" and not ledger.paired:  # it has nothing to gain but the mark
                raise
            hint = "check the URL and its options; if the archive is lost, --force goes on with the cluster as it is"
            self._unless_forced(
                f"cannot read the archive, so it is not marked and no other site is fenced: {error}", hint
            )

    async def _stays_active(self) -> bool:
        """Whether an active cluster needs no new period. One that has only marked the archive was interrupted."""
        if (source := self._source) is None:
            return True
        if source.manifest.cluster != self._ledger.cluster or self._ledger.paired not in ("", source.archive.id):
            return False
        own = {one.series for one in (await persistently(self._link.cluster.survey)).keyspaces}
        has_begun = self._descent.is_promoted or not own.isdisjoint(source.manifest.keyspaces)
        return has_begun and not await self._why_behind(source)

    async def _is_outdated(self) -> bool:
        """Of an interrupted promotion: another site was promoted since, or this one is back from a snapshot."""
        if (source := self._source) is None:
            return False
        return is_replaced(source.manifest, self._ledger.cluster, self._descent) or bool(await self._why_behind(source))

    async def _why_behind(self, source: Source) -> str:
        return await persistently(partial(self._link.why_behind, source, self._last_cuts))

    async def _check_branches(self) -> None:
        if self._source is None:
            return
        try:
            later = await self._link.blocking(self._source.later_branch)
        except _UNREADABLE as error:
            hint = "repeat the command, or pass --force to give up any later cuts there"
            return self._unless_forced(f"cannot read the archive's other histories: {error}", hint)
        if later:
            self._unless_forced(
                f"another cluster has continued this one's data in history {later}, which has later cuts",
                f"run kvctl standby follow --history {later} here first, or pass --force to give their writes up",
            )

    def _check_location(self) -> None:
        """A copy of an archive has its id. Each site's service would go on in a different one."""
        following = self._ledger.following
        if following and following.location not in ("", location_of(self._link.url)):
            hint = "name the archive as the applier does; if it has moved, first restart the applier with this URL"
            self._unless_forced(f"the standby follows {following.location}, which may be another copy", hint)

    async def _check_owner(self) -> None:
        ledger, source = self._ledger, self._source
        if source is None:
            if not self._failover:
                hint = "add --failover, once you know that no other site serves clients"
                raise CommandFailed("REFUSED", "the archive does not show that the other site was demoted", hint=hint)
            if ledger.role == "demoted":
                warn("the archive still shows this cluster as demoted: promote no standby until its follower has run")
            return
        manifest, owner = source.manifest, source.manifest.cluster
        is_deposed = ledger.role in ("active", "fenced") and is_replaced(manifest, ledger.cluster, self._descent)
        if is_deposed and not self._failover:
            hint = "send the clients there, and make this site the standby with kvctl backup and kvctl standby demote"
            raise CommandFailed("REFUSED", f"cluster {owner} was promoted in this one's place", hint=hint)
        if owner != ledger.cluster and not manifest.released:
            self._require_failover(f"cluster {owner} was not demoted, so it may still be serving")
        if ledger.role == "standby":
            own = [cut for cut in self._last_cuts if cut.keyspace.cluster == ledger.cluster]
            if owner == ledger.cluster and not manifest.released and later_period(ledger.period, own):
                self._require_failover("this cluster has forgotten that it was promoted")
            if owner != ledger.cluster and not manifest.released:
                await self._check_other_standby(manifest)
        elif ledger.paired not in ("", source.archive.id):
            hint = "check the URL; if that archive is lost, pass --force"
            self._unless_forced("this cluster shares another archive with its standby", hint)
        if ledger.role != "standby" and (lacking := await self._lacking(source)):
            hint = (
                "promote the standby instead; or demote this cluster, and let kvctl standby follow load them; "
                "or restore the archive again; --force gives those writes up"
            )
            self._unless_forced(lacking, hint)

    async def _check_other_standby(self, manifest: ClusterManifest) -> None:
        """Of two standbys, one may have replaced the lost site already."""
        ledger = self._ledger
        former, at_ms = max(manifest.replaced.items(), key=lambda mark: mark[1], default=("", 0))
        was_waiting = family_of(former) != family_of(ledger.cluster) and ledger.since_ms < at_ms
        if was_waiting and await ledger.time_ms() < at_ms + SAME_INCIDENT_MS:
            self._unless_forced(
                f"cluster {manifest.cluster} has already replaced cluster {former}, at {format_ms(at_ms)}",
                "send the clients there; if that site is lost as well, add --force",
            )

    async def _lacking(self, source: Source) -> str:
        """Says which stored cuts a cluster lacks that is no standby, if any."""
        ledger, manifest, owner = self._ledger, source.manifest, source.manifest.cluster
        if owner == ledger.cluster or is_former_owner(manifest, ledger.cluster, self._descent):
            reached = last_order(self._last_cuts, (ledger.cluster, ledger.period))
            if later := [cut for cut in self._last_cuts if cut.order > reached and self._is_after_copy(cut, source)]:
                return f"this cluster lacks the writes that cluster {later[-1].keyspace.cluster} has archived since"
            own = [cut for cut in self._last_cuts if cut.keyspace.active_period == (ledger.cluster, ledger.period)]
            behind = await persistently(partial(self._link.why_behind, source, own))
            return behind and f"this cluster is behind its archive: {behind}"
        if family_of(owner) not in map(family_of, self._lineage):
            return f"this cluster lacks the writes of cluster {owner}, which owns the archive"
        if any(is_after_copy(cut.time_ms, manifest, self._descent) for cut in self._last_cuts):
            return f"this cluster lacks the cuts that cluster {owner} has stored since this copy of it was begun"
        return ""

    def _is_after_copy(self, cut: Cut, source: Source) -> bool:
        """A restore has already accounted for the cuts from before it."""
        return not self._descent.began_ms or is_after_copy(cut.time_ms, source.manifest, self._descent)

    async def _mark(self) -> None:
        if (source := self._source) is None:
            return
        claim, cluster = Claim(source.archive, random.SystemRandom(), guest=True), self._ledger.cluster
        now_ms = await self._ledger.time_ms()

        def mark() -> int:
            for _ in range(RACES_MAX):
                if (newest := claim.read()) is None:
                    raise StoreError("the archive is gone")
                if newest.cluster not in (cluster, source.manifest.cluster):
                    raise _overtaken(newest.cluster)
                if newest.cluster != cluster and not newest.released:
                    self._require_failover(f"cluster {newest.cluster} is active again")
                with suppress(AlreadyExists):
                    return claim.take_over(cluster, now_ms, after_ms=self._last_period())
            raise StoreError("another process keeps writing to the archive")

        try:
            self._marked_ms = await self._link.blocking(mark)
        except _UNREADABLE as error:
            hint = "the promotion needs write access; --force promotes the cluster without it"
            self._unless_forced(f"cannot mark the archive, so no other site is fenced: {error}", hint)

    def _last_period(self) -> int:
        applied = (cut.period for cut in self._ledger.cuts.values())
        return max([self._ledger.period, *applied, *(cut.keyspace.period for cut in self._last_cuts)])

    async def _open(self, checked: SiteView | None = None) -> None:
        """Open the site if it is closed. `checked` is from before the checks that a restart would make void."""
        link, source = self._link, self._source
        if not (site := await persistently(link.cluster.site)).is_closed:
            return
        if checked and not site.has_leader_of(checked):
            raise CommandFailed("UNAVAILABLE", "the meta leader has changed meanwhile", hint="repeat the command")
        if source is not None:
            with suppress(*_UNREADABLE) if self._force else nullcontext():
                newest = await link.blocking(source.archive.intact_cluster)
                if is_replaced(newest, self._ledger.cluster, await persistently(link.cluster.descent)):
                    raise _overtaken(newest.cluster)
        await link.cluster.open(site.ticket)

    # -- the last cuts

    async def _leave_standby(self) -> None:
        applier = Applier(self._link, promotes=True)
        await self._displace(applier)
        try:
            await self._catch_up(applier)
            async with applier.reporting():
                await self._mark()
            if self._marked_ms and not self._outcome.is_complete:  # the owner may have stored cuts until the mark
                await self._catch_up(applier, is_marked=True)
            async with applier.reporting():
                await self._seal()
        except Exception:
            with suppress(CommandFailed):
                await applier.resign()
            raise

    async def _displace(self, applier: Applier) -> None:
        for races_left in reversed(range(RACES_MAX)):
            await self._await_cut_in_progress()
            try:
                return await applier.take_over()
            except CommandFailed as failed:
                if failed.code != "CONFLICT" or not races_left:
                    raise

    async def _await_cut_in_progress(self) -> None:
        """A running applier has the cut at hand, which the archive may no longer give."""
        ledger, now = self._ledger, asyncio.get_running_loop().time
        await ledger.read()
        attempt, turn, heard_at = ledger.following.applying if ledger.following else 0, ledger.turn, now()
        if attempt:
            note(f"waiting for the applier to finish the cut of {', '.join(ledger.unfinished[:20])}")
        while (
            attempt and ledger.following and ledger.following.applying == attempt and now() < heard_at + SILENT_SECONDS
        ):
            await asyncio.sleep(POLL_SECONDS)
            await ledger.read()
            turn, heard_at = ledger.turn, heard_at if ledger.turn == turn else now()
        if ledger.role != "standby":
            raise CommandFailed("REFUSED", "another command is promoting the cluster", hint="see kvctl standby status")

    async def _catch_up(self, applier: Applier, *, is_marked: bool = False) -> None:
        """After the mark, the other site refuses clients. So only a part of a cut then stops the promotion."""
        ledger, source, problems = self._ledger, self._source, []
        for _ in range(0 if source is None else 1 if is_marked else ROUNDS_MAX):
            before, problems = applier.applied, await applier.round()
            if applier.applied == before:
                break
        await applier.confirm()
        if source is None and not ledger.cuts:  # it is still empty, as when both sites were founded as standbys
            return
        if ledger.unfinished:
            raise CommandFailed(
                "REFUSED",
                f"these keyspaces are not at a whole cut: {', '.join(ledger.unfinished[:20])}"
                + "".join(f"; {one}" for one in problems[:3]),
                hint="let kvctl standby follow finish, or delete those keyspaces to go on without them",
            )
        cuts = self._outcome.cuts = {
            name: ledger.cuts[row["number"]] for name, row in (await ledger.keyspaces()).items()
        }
        if is_marked:
            return
        hint = "repeat the command, or pass --force to go on with the cuts that the standby has"
        for problem in problems:
            self._unless_forced(f"the applier's round has failed: {problem}", hint)
        wanted = source.manifest.keyspaces if source else {}
        if missing := sorted({*wanted.values(), *(ledger.following.current_ms if ledger.following else ())} - {*cuts}):
            warn(f"left out, because the standby has no cut of them: {', '.join(missing[:20])}")
        if source and (released := source.manifest.released):
            short = [
                name for one, name in wanted.items() if one in released and not source.is_last(one, cuts.get(name))
            ]
            if short:
                self._unless_forced(f"the archive lacks the demoted site's last cut of {', '.join(short[:20])}", hint)
            self._outcome.is_complete = not short and not problems
        note_restoring([name for name, cut in cuts.items() if cut.restoring])

    # -- the cluster

    async def _seal(self) -> None:
        """Prepare the shards, and take the role `promoting`. A standby has marked the archive already."""
        ledger, cuts = self._ledger, self._outcome.cuts
        if ledger.role == "standby":
            reached = {name: (cut.revision, cut.time_ms) for name, cut in cuts.items()}
        else:
            await self._mark()
            if ledger.role == "active":
                await ledger.transit("fence")  # only a passive shard can skip revisions
                await ledger.read()
            revisions = await announce_role(ledger, self._link.session)
            reached = {name: (revision, ledger.since_ms) for name, revision in revisions.items()}
        now_ms = await ledger.time_ms()
        floors = {name: floor_above(*seen, now_ms) for name, seen in reached.items()}
        for cut in self._last_cuts:  # another site's revisions are above the clock's floor if its data was
            if (name := cut.keyspace.name) in floors:
                floors[name] = max(floors[name], floor_above(revision_of(cut), cut.time_ms, now_ms))
        steps = {name: (floor, self._timers(name, now_ms)) for name, floor in floors.items()}
        self._outcome.revisions = await visit_shards(ledger, self._link.session, steps)
        current_ms = ledger.following.current_ms.values() if ledger.following else ()
        began_ms = self._marked_ms or max([now_ms, self._last_period() + 1, *current_ms])
        await self._record_origin(began_ms)
        await ledger.transit("seal", **(self._pairing(began_ms) if ledger.can_pair else {}))

    def _pairing(self, period: int) -> dict[str, object]:
        """A standby becomes a paired site. A restored cluster has no other site yet."""
        following, read = self._ledger.following, self._source.archive.id if self._source else None
        if following is not None:
            return {"period": period, "archive": read or following.archive, "own": following.kept}
        return {"period": period, "archive": read if self._ledger.paired else None}

    def _timers(self, name: str, now_ms: int) -> StartTimers:
        """The whole age of the cut counts towards its TTLs."""
        if (cut := self._outcome.cuts.get(name)) is None or cut.checksum == OWN:
            return StartTimers(None)
        current_ms = self._ledger.following.current_ms.get(name, 0) if self._ledger.following else 0
        return StartTimers(cut.clock_ms + max(0, max(now_ms, current_ms) - cut.time_ms))

    async def _record_origin(self, began_ms: int) -> None:
        """From now on, only a later promotion fences the cluster, and its follower may mark the archive."""
        ledger, origin = self._ledger, self._lineage[0] if self._lineage else self._ledger.cluster
        clusters = sorted({cut.cluster for cut in self._outcome.cuts.values()} - {ledger.cluster})
        fields = {"began_ms": began_ms, "promoted": True, "source": "" if self._marked_ms else UNMARKED}
        origins = [{"cluster": one, **fields} for one in dict.fromkeys([origin, *clusters])]
        await patiently(
            partial(ledger.rest.change, "POST", "/v1/ancestors", {"clusters": clusters, "origins": origins})
        )


def _overtaken(owner: str) -> CommandFailed:
    return CommandFailed("REFUSED", f"cluster {owner} was promoted meanwhile", hint="see kvctl standby status there")
