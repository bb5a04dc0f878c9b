"""Makes a standby, a demoted cluster or a restored one the active site.

The steps are: check the owner (promotion_checks.py), apply the newest cuts, mark the archive, raise the revisions and
set the timers, open the shards, and admit clients. Only the cuts depend on the size of the data. The command can be
repeated.

Invariant: even with `force`, no keyspace of a standby holds a part of a cut.
Invariant: no client is admitted before every shard's revision is above any that another site can have issued.
"""

import asyncio
import random
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from kvstore.backups.archive.claim import Claim
from kvstore.backups.archive.cluster import SiteView
from kvstore.backups.archive.ownership import is_replaced
from kvstore.backups.archive.view import revision_of
from kvstore.backups.backup.store import AlreadyExists, StoreError
from kvstore.backups.cluster.archive_reports import location_of
from kvstore.backups.cluster.rest_cluster import UNMARKED
from kvstore.backups.restore.source import note_restoring
from kvstore.backups.standby.applier import BUSY_REPORT_SECONDS, REPORT_SECONDS, Applier
from kvstore.backups.standby.greeter import Greeter
from kvstore.backups.standby.ledger import patiently, persistently
from kvstore.backups.standby.link import Link
from kvstore.backups.standby.promotion_checks import UNREADABLE, PromotionChecks
from kvstore.backups.standby.shards import announce_role, visit_shards
from kvstore.base.revision_floor import floor_above
from kvstore.base.site import OWN, AppliedCut
from kvstore.operations.standby import StartTimers
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn

ROUNDS_MAX = 3  # a live owner never stops adding cuts
RACES_MAX = 10  # with other writers of the archive or the ledger
SILENT_SECONDS = 4 * BUSY_REPORT_SECONDS  # of an applier in the middle of a cut
POLL_SECONDS = 0.1
NEXT_REPORT_SECONDS = 2 * REPORT_SECONDS  # within which a running applier shows itself, and loads a small keyspace


@dataclass(slots=True)
class Outcome:
    cuts: dict[str, AppliedCut] = field(default_factory=dict)  # by keyspace; only of a standby
    revisions: dict[str, int] = field(default_factory=dict)  # likewise: new ones are above these
    is_failover: bool = False  # the operator has accepted the loss of another site's later writes
    is_complete: bool = False  # it has every write that a demoted owner has acknowledged
    was_active: bool = False  # and the archive's owner, so at most it was opened
    was_closed: bool = False


class Promotion:
    """`run` and `check` raise CommandFailed, KVError and the archive's errors."""

    def __init__(self, link: Link, *, failover: bool = False, force: bool = False) -> None:
        self._link = link
        self._ledger = link.ledger
        self._checks = PromotionChecks(link, failover=failover, force=force)
        self._force = force
        self._outcome = Outcome(is_failover=failover)
        self._marked_ms = 0

    async def check(self) -> None:
        """That a planned switch would promote the cluster. It changes nothing."""
        ledger, now = self._ledger, asyncio.get_running_loop().time
        await self._checks.read_archive()
        await self._checks.check_branches()
        self._checks.check_location()
        turn, deadline = ledger.turn, now() + NEXT_REPORT_SECONDS
        # The applier must be alive, since its service will archive the new site. It may be loading a new keyspace.
        while (ledger.obstacle or ledger.turn == turn) and now() < deadline:
            if ledger.following is None or ledger.following.problem:
                break
            await asyncio.sleep(POLL_SECONDS)
            await ledger.read()
        if obstacle := ledger.obstacle or ("no applier is running" if ledger.turn == turn else ""):
            raise CommandFailed("REFUSED", obstacle, hint="see kvctl standby status")
        assert self._checks.source is not None
        await self._link.blocking(partial(Greeter(ledger.cluster).try_writing, self._checks.source))

    async def run(self) -> Outcome:
        ledger = self._ledger
        before = await persistently(self._link.cluster.site)
        await self._checks.read_archive()
        if ledger.role == "promoting" and await self._checks.is_outdated():
            await ledger.transit("fence")
        if ledger.role == "active" and await self._checks.stays_active():
            await self._open(before)
            return Outcome(was_active=True, was_closed=before.is_closed)
        if ledger.role != "promoting":
            await self._checks.check_branches()
            self._checks.check_location()
            await self._checks.check_owner()
            await (self._leave_standby() if ledger.role == "standby" else self._seal())
        await announce_role(ledger, self._link.session)
        await self._open()
        await ledger.transit("serve")
        with suppress(CommandFailed):  # the cluster then warns until a follower stores its cuts
            await ledger.rest.change("POST", "/v1/ancestors", {"clusters": [], "archive": location_of(self._link.url)})
        return self._outcome

    # -- the archive

    async def _mark(self) -> None:
        if (source := self._checks.source) is None:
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
                    self._checks.require_failover(f"cluster {newest.cluster} is active again")
                with suppress(AlreadyExists):
                    return claim.take_over(cluster, now_ms, after_ms=self._last_period())
            raise StoreError("another process keeps writing to the archive")

        try:
            self._marked_ms = await self._link.blocking(mark)
        except UNREADABLE as error:
            hint = "the promotion needs write access; --force promotes the cluster without it"
            self._checks.unless_forced(f"cannot mark the archive, so no other site is fenced: {error}", hint)

    def _last_period(self) -> int:
        applied = (cut.period for cut in self._ledger.cuts.values())
        return max([self._ledger.period, *applied, *(cut.keyspace.period for cut in self._checks.last_cuts)])

    async def _open(self, checked: SiteView | None = None) -> None:
        """Open the site if it is closed. `checked` is from before the checks that a restart would make void."""
        link, source = self._link, self._checks.source
        if not (site := await persistently(link.cluster.site)).is_closed:
            return
        if checked and not site.has_leader_of(checked):
            raise CommandFailed("UNAVAILABLE", "the meta leader has changed meanwhile", hint="repeat the command")
        if source is not None:
            with suppress(*UNREADABLE) if self._force else nullcontext():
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
        ledger, source, problems = self._ledger, self._checks.source, []
        for _ in range(0 if source is None else 1 if is_marked else ROUNDS_MAX):
            before, problems = applier.applied, await applier.round()
            if applier.applied == before:
                break
        await applier.confirm()
        if source is None and not ledger.cuts:  # both sites were founded as standbys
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
            self._checks.unless_forced(f"the applier's round has failed: {problem}", hint)
        wanted = source.manifest.keyspaces if source else {}
        if missing := sorted({*wanted.values(), *(ledger.following.current_ms if ledger.following else ())} - {*cuts}):
            warn(f"left out, because the standby has no cut of them: {', '.join(missing[:20])}")
        if source and (released := source.manifest.released):
            short = [
                name for one, name in wanted.items() if one in released and not source.is_last(one, cuts.get(name))
            ]
            if short:
                self._checks.unless_forced(
                    f"the archive lacks the demoted site's last cut of {', '.join(short[:20])}", hint
                )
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
        for cut in self._checks.last_cuts:  # another site's revisions are above the clock's floor if its data was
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
        following, read = self._ledger.following, self._checks.source.archive.id if self._checks.source else None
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
        ledger, origin = self._ledger, self._checks.lineage[0] if self._checks.lineage else self._ledger.cluster
        clusters = sorted({cut.cluster for cut in self._outcome.cuts.values()} - {ledger.cluster})
        fields = {"began_ms": began_ms, "promoted": True, "source": "" if self._marked_ms else UNMARKED}
        origins = [{"cluster": one, **fields} for one in dict.fromkeys([origin, *clusters])]
        await patiently(
            partial(ledger.rest.change, "POST", "/v1/ancestors", {"clusters": clusters, "origins": origins})
        )


def _overtaken(owner: str) -> CommandFailed:
    return CommandFailed("REFUSED", f"cluster {owner} was promoted meanwhile", hint="see kvctl standby status there")
