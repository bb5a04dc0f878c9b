"""Makes a standby, a demoted cluster or a restored one the active site.

The steps are: check the owner, apply the newest cuts, mark the archive, raise the revisions and set the timers, open
the shards, and admit clients. Only the cuts depend on the size of the data. The command can be repeated.

Invariant: even with `force`, every keyspace of a standby is exactly one cut.
Invariant: without `force`, the owner is demoted or silent, and the cluster lacks no cut that is known to exist,
           in any related history, unless its restore has chosen an earlier one.
Invariant: no client is admitted before every shard's revision is above any that another site can have issued.
"""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from kvstore.archive.catalog import NotRestorable
from kvstore.archive.claim import Claim
from kvstore.archive.cluster import Descent
from kvstore.archive.location import Silence, is_followed
from kvstore.archive.ownership import is_after_copy, is_former_owner
from kvstore.archive.view import ArchiveView
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.store import AlreadyExists, StoreError
from kvstore.base import documents
from kvstore.base.ids import family_of
from kvstore.base.revision_floor import floor_above
from kvstore.base.site import AppliedCut
from kvstore.operations.mirror import StartTimers
from kvstore.remote.archive_reports import location_of
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import note, warn
from kvstore.remote.rest_cluster import descent_of
from kvstore.restore.source import note_restoring
from kvstore.standby.applier import BUSY_REPORT_SECONDS, Applier, Link
from kvstore.standby.ledger import patiently
from kvstore.standby.shards import announce_role, visit_shards
from kvstore.standby.source import Source

ROUNDS_MAX = 3  # a live owner never stops adding cuts
RACES_MAX = 10  # with other writers of the archive or the ledger
SILENT_SECONDS = 4 * BUSY_REPORT_SECONDS  # of an applier in the middle of a cut
POLL_SECONDS = 0.1
_UNREADABLE = (StoreError, BackupDamaged, NotRestorable, OSError)  # a wrong key is a mistake, which force must not hide


@dataclass(slots=True)
class Outcome:
    cuts: dict[str, AppliedCut] = field(default_factory=dict)  # by keyspace; only of a standby
    revisions: dict[str, int] = field(default_factory=dict)  # likewise: new ones are above these
    is_complete: bool = False  # it has every write that a demoted owner has acknowledged
    was_active: bool = False  # and the archive's owner, so nothing was done


class Promotion:
    """`run` raises CommandFailed and the archive's errors."""

    def __init__(self, link: Link, *, force: bool) -> None:
        self._link = link
        self._ledger = link.ledger
        self._force = force
        self._outcome = Outcome()
        self._lineage: list[str] = []  # the clusters whose data this one has
        self._descent = Descent()  # not of a standby
        self._source: Source | None = None  # None if the archive cannot be read
        self._written_ms = 0  # the last sign of its owner
        self._marked_ms = 0

    async def run(self) -> Outcome:
        ledger = self._ledger
        if ledger.role != "promoting":
            await self._read_archive()
            if self._source and (ledger.role, self._source.manifest.cluster) == ("active", ledger.cluster):
                return Outcome(was_active=True)
            await self._check_branches()
            await self._check_owner()
            await (self._leave_standby() if ledger.role == "standby" else self._seal())
        await announce_role(ledger, self._link.session)
        await ledger.change(role="active")
        with suppress(CommandFailed):  # the cluster then warns until a follower stores its cuts
            await ledger.rest.change("POST", "/v1/ancestors", {"clusters": [], "archive": location_of(self._link.url)})
        return self._outcome

    def _unless_forced(self, problem: str, hint: str) -> None:
        if not self._force:
            raise CommandFailed("REFUSED", problem, hint=hint)
        warn(problem)

    # -- the archive's owner

    async def _read_archive(self) -> None:
        ledger, link = self._ledger, self._link
        if (following := ledger.following) is not None:
            self._lineage, prefer = [following.source] if following.source else [], following.archive
        else:
            self._descent = descent_of(await ledger.get("/v1/ancestors", documents.Ancestors))
            self._lineage, prefer = [ledger.cluster, *self._descent.ancestors], ledger.cluster
        try:
            source = await link.source(*self._lineage, prefer=prefer)
            self._written_ms, self._source = await link.blocking(source.archive.latest_ms), source
        except _UNREADABLE as error:
            if ledger.role == "active":  # it has nothing to gain but the mark
                raise
            hint = "check the URL and its options; if the archive is lost, --force promotes the cluster as it is"
            self._unless_forced(
                f"cannot read the archive, so it is not marked and no other site is fenced: {error}", hint
            )

    async def _check_branches(self) -> None:
        if self._source is None:
            return
        try:
            later = await self._link.blocking(partial(self._source.later_branch, self._written_ms))
        except _UNREADABLE as error:
            hint = "repeat the command, or pass --force to give up any later cuts there"
            return self._unless_forced(f"cannot read the archive's other histories: {error}", hint)
        if later:
            self._unless_forced(
                f"another cluster has continued this one's data in history {later}, which has later cuts",
                f"run kvctl standby follow --history {later} here first, or pass --force to give their writes up",
            )

    async def _check_owner(self) -> None:
        ledger, source = self._ledger, self._source
        if source is None or (owner := source.manifest.cluster) == ledger.cluster:
            return
        is_former = is_former_owner(source.manifest, ledger.cluster, self._descent)
        is_descendant = not is_former and family_of(owner) in map(family_of, self._lineage)
        if ledger.role != "standby" and not is_descendant:
            hint = "try again once kvctl standby follow has made it a standby, or pass --force to give those writes up"
            self._unless_forced(f"this cluster lacks the writes of cluster {owner}, which owns the archive", hint)
        if not (source.manifest.released or self._force) and await self._is_owner_alive(source):
            raise _still_archiving(owner)
        if ledger.role != "standby" and is_descendant:
            cut_ms = max((time_ms for _, time_ms in (await self._archived()).values()), default=0)
            if is_after_copy(cut_ms, source.manifest, self._descent):
                self._unless_forced(
                    f"this cluster lacks the cuts that cluster {owner} has stored since this copy of it was begun",
                    "restore the archive into a new cluster, or pass --force to give their writes up",
                )

    async def _is_owner_alive(self, source: Source) -> bool:
        seen, following = Silence(0, 0), self._ledger.following
        if following and following.archive == source.archive.id:
            seen = Silence(following.written_ms, await self._ledger.time_ms() - following.heard_ms)
        return await is_followed(source.archive, source.manifest, self._link.blocking, seen)

    async def _mark(self) -> None:
        if (source := self._source) is None:
            return
        claim, now_ms = Claim(source.archive, random.SystemRandom(), guest=True), await self._ledger.time_ms()

        def mark() -> int:
            for _ in range(RACES_MAX):
                if (newest := claim.read()) is None:
                    raise StoreError("the archive is gone")
                is_own = newest.cluster == self._ledger.cluster
                if not (self._force or is_own or self._is_as_checked(source, newest.checksum)):
                    raise _still_archiving(newest.cluster)
                with suppress(AlreadyExists):
                    return claim.take_over(self._ledger.cluster, now_ms)
            raise StoreError("another process keeps writing to the archive")

        try:
            self._marked_ms = await self._link.blocking(mark)
        except _UNREADABLE as error:
            hint = "the promotion needs write access; --force promotes the cluster without it"
            self._unless_forced(f"cannot mark the archive, so no other site is fenced: {error}", hint)

    def _is_as_checked(self, source: Source, checksum: str) -> bool:
        """Blocks. A demoted owner's follower may still write for a moment, but nothing that matters."""
        is_silent = bool(source.manifest.released) or source.archive.latest_ms() == self._written_ms
        return checksum == source.manifest.checksum and is_silent

    # -- the last cuts

    async def _leave_standby(self) -> None:
        applier = Applier(self._link, promotes=True)
        await self._displace(applier)
        try:
            await self._catch_up(applier)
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

    async def _catch_up(self, applier: Applier) -> None:
        ledger, source, problems = self._ledger, self._source, []
        for _ in range(ROUNDS_MAX if source else 0):
            before, problems = applier.applied, await applier.round()
            if applier.applied == before:
                break
        await applier.confirm()
        if ledger.unfinished:
            raise CommandFailed(
                "REFUSED",
                f"these keyspaces are not at a whole cut: {', '.join(ledger.unfinished[:20])}"
                + "".join(f"; {one}" for one in problems[:3]),
                hint="let kvctl standby follow finish, or delete those keyspaces to go on without them",
            )
        hint = "repeat the command, or pass --force to go on with the cuts that the standby has"
        for problem in problems:
            self._unless_forced(f"the newest cuts are not all applied: {problem}", hint)
        cuts = {name: ledger.cuts[row["number"]] for name, row in (await ledger.keyspaces()).items()}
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
        self._outcome.cuts = cuts

    # -- the cluster

    async def _seal(self) -> None:
        """Mark the archive, prepare the shards, and take the role `promoting`."""
        ledger, cuts = self._ledger, self._outcome.cuts
        await self._mark()
        if ledger.role == "active":
            await ledger.change(role="fenced")  # only a passive shard can skip revisions
            await ledger.read()
        seen = [{name: (cut.revision, cut.time_ms) for name, cut in cuts.items()}]
        if ledger.role != "standby":
            reached = await announce_role(ledger, self._link.session)
            seen = [{name: (revision, ledger.since_ms) for name, revision in reached.items()}, await self._archived()]
        now_ms = await ledger.time_ms()
        steps: dict[str, tuple[int, StartTimers | None]] = {
            name: (
                max(floor_above(*one[name], now_ms) for one in seen if name in one),
                StartTimers(self._clock_ms(name) if name in cuts else None),
            )
            for name in seen[0]
        }
        self._outcome.revisions = await visit_shards(ledger, self._link.session, steps)
        current_ms = ledger.following.current_ms.values() if ledger.following else ()
        await self._record_origin(self._marked_ms or max([now_ms, *current_ms]))
        await ledger.change(role="promoting")

    def _clock_ms(self, name: str) -> int:
        """TTLs have run for as long as the keyspace is known to have equalled its cut. An idle one gets no new cuts."""
        cut, following = self._outcome.cuts[name], self._ledger.following
        current_ms = following.current_ms.get(name, 0) if following else 0
        return cut.clock_ms + max(0, current_ms - cut.time_ms)

    async def _archived(self) -> dict[str, tuple[int, int]]:
        """The highest revisions of the other sites, which are above the clock's floor only if their data was."""
        with suppress(*_UNREADABLE):
            if self._source is not None:
                return await self._link.blocking(ArchiveView(self._source.archive.store).highest_revisions)
        return {}

    async def _record_origin(self, began_ms: int) -> None:
        """From now on, only a later promotion fences the cluster, and its follower may mark the archive."""
        ledger, origin = self._ledger, self._lineage[0] if self._lineage else self._ledger.cluster
        clusters = sorted({cut.cluster for cut in self._outcome.cuts.values()} - {ledger.cluster})
        origins = [
            {"cluster": one, "began_ms": began_ms, "promoted": True} for one in dict.fromkeys([origin, *clusters])
        ]
        await patiently(
            partial(ledger.rest.change, "POST", "/v1/ancestors", {"clusters": clusters, "origins": origins})
        )


def _still_archiving(owner: str) -> CommandFailed:
    hint = (
        "run kvctl standby demote there first; --force makes that cluster refuse clients, and loses its latest writes"
    )
    return CommandFailed("REFUSED", f"cluster {owner} is still being archived", hint=hint)
