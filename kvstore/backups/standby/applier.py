"""Keeps a standby current: in each round it applies the configuration, and then every keyspace's newest cut.

Invariant: every file of a cut is read and checked before its first write. Increments stay in memory or in temporary
           files, so they are finished even if the archive is lost meanwhile.
Invariant: one keyspace's cuts are in memory at a time, and its failure does not keep the others from theirs.
Invariant: while the active site is idle, a round's requests to the archive do not grow with the keyspaces.
Invariant: only the applier that the cluster names changes it. Another waits until that one falls silent.
Invariant: one that has just started replaces an applier at once, as its own predecessor, but never a promotion.
"""

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from kvstore.backup_format.frames import BackupDamaged, LeaseGrant
from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.archive.catalog import NotRestorable
from kvstore.backups.archive.cuts import ClusterManifest, KeyspaceInfo
from kvstore.backups.archive.merge import Merge
from kvstore.backups.archive.ownership import Refused
from kvstore.backups.archive.view import revision_of
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.store import StoreError
from kvstore.backups.cluster.archive_reports import location_of
from kvstore.backups.restore.archive_source import parallel_for
from kvstore.backups.restore.keyspaces import create_keyspace
from kvstore.backups.standby.configuration import copy_policy, copy_settings, read_policy
from kvstore.backups.standby.greeter import UNANSWERED, Greeter
from kvstore.backups.standby.ledger import patiently
from kvstore.backups.standby.link import Link
from kvstore.backups.standby.shards import CutWriter, Overtaken
from kvstore.backups.standby.source import Source, Step
from kvstore.base import documents
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.base.site import PROBLEM_CHARS_MAX, AppliedCut, Following, KeyspaceCut
from kvstore.base.tasks import Tasks
from kvstore.base.times import format_ms
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed

logger = logging.getLogger("kvstore.archive")

POLLS_PER_INTERVAL = 4
POLL_SECONDS = (0.05, 5.0)  # the least and the most
BUSY_REPORT_SECONDS = 1.0  # while a round lasts
REPORT_SECONDS = 10.0
SILENT_SECONDS = 30.0  # before a waiting applier takes over
PROMOTION = "promotion-"  # begins the id of the applier that a promotion runs
ATTEMPTS_MAX = 3  # at one cut, each with a higher revision
ARCHIVE_ERRORS = (StoreError, BackupDamaged, KeyMismatch, NotRestorable, Refused, ScratchFailed, OSError)


class Applier:
    """For a cluster whose role is standby."""

    def __init__(self, link: Link, *, promotes: bool = False) -> None:
        self._link = link
        self._ledger = link.ledger
        self._id = (PROMOTION if promotes else "") + secrets.token_hex(8)
        self._now = asyncio.get_running_loop().time
        self._report = Following(applier=self._id, location="")  # the next report to the cluster
        self._reported_at = 0.0
        self._configured: object = None  # the manifest and keyspaces of the last `_configure`
        self._keyspaces: dict[str, documents.Keyspace] = {}
        self._promotes = promotes
        self._source: Source | None = None  # of the last round, unless that has failed
        self._greeter = Greeter(link.ledger.cluster)
        self._rounds = 0
        self.applied = 0  # steps, so far

    # -- the applier's place

    async def take_over(self) -> None:
        """From the applier that the ledger has last read. Raises CommandFailed."""
        assert self._ledger.following is not None
        self._report = replace(
            self._ledger.following, applier=self._id, location=location_of(self._link.url), applying=0
        )
        self._configured = None
        await self._send()

    async def resign(self) -> None:
        """So that a waiting applier continues at once. Raises CommandFailed."""
        await self.confirm()
        await self._send(applier="")

    async def confirm(self) -> None:
        """Read the ledger. Raises CommandFailed if another applier has taken over."""
        await self._ledger.read()
        if self._ledger.following is None or self._ledger.following.applier != self._id:
            raise CommandFailed("CONFLICT", "another applier or promotion has taken over", exit_code=failure.CONFLICT)

    async def _send(self, *cuts: KeyspaceCut, **changes: Any) -> None:
        self._report = replace(self._report, **changes)
        await self._ledger.change(following=self._report, cuts=cuts)
        self._reported_at = self._now()

    async def run(self) -> None:
        """Until the cluster is active. Failures are logged and reported to the cluster, and the round is repeated."""
        ledger, logged = self._ledger, ""
        heard, heard_at = ledger.turn, self._now()
        while True:
            problems: list[str] = []
            try:
                await ledger.read()
                if ledger.role != "standby" and ledger.role != "promoting":
                    return
                if ledger.turn != heard:
                    heard, heard_at = ledger.turn, self._now()
                holder = ledger.following.applier if ledger.following else None
                succeeds = not self._report.location and not (holder or "").startswith(PROMOTION)
                is_silent = self._now() >= heard_at + SILENT_SECONDS
                if holder == "" or (holder not in (None, self._id) and (succeeds or is_silent)):
                    await self.take_over()
                    holder = self._id
                problems = await self.round() if holder == self._id else ["waiting for another applier or a promotion"]
            except CommandFailed as failed:
                problems = [failed.message]
            if (text := "; ".join(problems[:3])) != logged:
                logger.log(logging.WARNING if text else logging.INFO, "%s", text or "working again")
                logged = text
            await asyncio.sleep(self._poll_seconds())

    def _poll_seconds(self) -> float:
        return min(max(POLL_SECONDS[0], (self._report.interval_seconds or 1) / POLLS_PER_INTERVAL), POLL_SECONDS[1])

    # -- one round

    async def round(self) -> list[str]:
        """Returns what has failed. Raises CommandFailed if the cluster takes no report, or has another applier."""
        problems: list[str] = []
        async with self.reporting():
            with _noting(problems, self._link.url):
                await self._follow(source := await self._current_source(), problems)
                with _noting(problems, "greeting the active site"):
                    await self._greet(source)
        self._rounds += 1
        if problems:
            self._source = None
        if self._report.unanswered:
            problems.append(UNANSWERED)
        self._report = replace(self._report, problem=ascii(problems[0])[1:-1][:PROBLEM_CHARS_MAX] if problems else "")
        if self._report != self._ledger.following or self._now() >= self._reported_at + REPORT_SECONDS:
            await self._send()
        return problems

    @asynccontextmanager
    async def reporting(self) -> AsyncIterator[None]:
        """Show that this applier is alive. A report is not cancelled, since the ledger would not know its turn."""
        ended, tasks = asyncio.Event(), Tasks()

        async def keep_reporting() -> None:
            while not ended.is_set():
                with suppress(TimeoutError):
                    await asyncio.wait_for(ended.wait(), BUSY_REPORT_SECONDS)
                if not ended.is_set():
                    with suppress(CommandFailed):  # the round's next change fails too
                        await self._send()

        task = tasks.spawn(keep_reporting())
        try:
            yield
            ended.set()
            await task
        finally:
            await tasks.close()

    async def _current_source(self) -> Source:
        if self._source is None or self._promotes or await self._link.blocking(self._source.is_outdated):
            self._source = await self._open_source()
        return self._source

    async def _open_source(self) -> Source:
        report = self._report
        source = await self._link.source(*filter(None, [report.source]), prefer=report.archive)
        source.require_whole_cluster()
        if source.archive.id == report.archive and source.manifest.number < report.manifest:
            raise BackupDamaged(f"the archive has lost its manifest {report.manifest}, or is an older copy")
        return source

    async def _follow(self, source: Source, problems: list[str]) -> None:
        manifest, report, blocking = source.manifest, self._report, self._link.blocking
        wanted = {name: series for series, name in manifest.keyspaces.items()}
        self._keyspaces = await self._ledger.keyspaces()
        kept = await self._own_credentials(manifest)
        # A keyspace that the standby lacks is behind from when it first appeared.
        appeared = {name: manifest.time_ms for name in wanted if name not in self._keyspaces}
        self._report = replace(
            report,
            archive=manifest.archive,
            manifest=manifest.number,
            source=manifest.cluster
            if report.source
            else "",  # until it has data, any archive may take this one's place
            interval_seconds=manifest.interval_ms / 1_000,
            kept=kept,
            current_ms=appeared | {name: at_ms for name, at_ms in report.current_ms.items() if name in wanted},
        )
        for name in list(self._keyspaces):
            cut = self._cut_of(name)
            is_other = cut and cut.series != wanted.get(name)
            if name not in wanted or (cut and is_other and await blocking(partial(source.is_deleted, cut.series))):
                await self._delete(name)
        with _noting(problems, "credentials, limits and settings"):  # first, so that a revocation waits for no load
            await self._configure(manifest)
        names = sorted(wanted, key=lambda name: (self._cut_of(name) is None, name))
        for name in names:
            # A follower may die between a cut and the record that names it, so idle keyspaces are listed in turn.
            trusts_record = not self._promotes and name != names[self._rounds % len(names)]
            look = partial(source.may_have_more, wanted[name], self._cut_of(name), trusts_record=trusts_record)
            with _noting(problems, f"keyspace {name}"):
                if await blocking(look):
                    await self._advance(source, name, await blocking(partial(source.series_for, name, wanted[name])))
            if (cut := self._cut_of(name)) is not None and cut.is_whole:
                self._report = replace(
                    self._report, current_ms=self._report.current_ms | {name: source.current_ms(cut)}
                )
        if not problems:
            await self._configure(manifest)

    async def _own_credentials(self, manifest: ClusterManifest) -> tuple[str, ...]:
        """Those from before the standby first saw an archive, unless they are gone or the archive has the very same."""
        report = self._report
        is_first = not (report.archive or report.source)
        if not (is_first or report.kept):
            return ()
        archived = {(one.name, one.created_ms) for one in manifest.policy.credentials}
        own = [one for one in (await read_policy(self._ledger)).credentials if is_first or one.name in report.kept]
        return tuple(sorted(one.name for one in own if (one.name, one.created_ms) not in archived))

    async def _greet(self, source: Source) -> None:
        if self._ledger.can_pair:
            own = [one.name for one in source.manifest.policy.credentials if one.name in self._report.kept]
            if (is_answered := await self._link.blocking(partial(self._greeter.is_answered, source, own))) is not None:
                self._report = replace(self._report, unanswered=not is_answered)

    def _cut_of(self, name: str) -> AppliedCut | None:
        return self._ledger.cuts.get(self._keyspaces[name]["number"]) if name in self._keyspaces else None

    async def _delete(self, name: str) -> None:
        if name != DEFAULT_KEYSPACE_NAME:
            await self._ledger.change(deleted=(self._keyspaces.pop(name)["number"],))
            logger.info("%s: deleted the keyspace", name)

    async def _configure(self, manifest: ClusterManifest) -> None:
        state = manifest.checksum, [row["number"] for row in self._keyspaces.values()], self._report.kept
        if state != self._configured:
            await self._send()  # so that the next applier knows which credentials are the standby's own
            await copy_policy(self._ledger, manifest, self._keyspaces, self._report.kept)
            await copy_settings(self._ledger, manifest, self._keyspaces)
            self._configured = state

    # -- one keyspace

    async def _advance(self, source: Source, name: str, series: str) -> None:
        blocking, applied = self._link.blocking, self._cut_of(name)
        with ExitStack() as stack:
            try:
                fetched = await self._fetch(stack, source, partial(source.step, series, applied))
            except BackupDamaged:  # a merged base may have passed the damage
                whole = await blocking(partial(source.step, series, applied, may_skip_base=False))
                if not (applied and whole and whole.chain[0].number > applied.number):
                    raise
                fetched = await self._fetch(stack, source, lambda: whole)
            if fetched is not None:
                await self._prepare_keyspace(source.manifest, name, fetched[0].head.keyspace)
                await self._apply(name, *fetched)

    async def _fetch(
        self, stack: ExitStack, source: Source, find: Callable[[], Step | None]
    ) -> tuple[Step, Merge, list[LeaseGrant]] | None:
        if (step := await self._link.blocking(find)) is None:
            return None
        if step.is_load:
            logger.info("%s: loading cut %d", step.head.keyspace.name, step.head.number)
        merge = stack.enter_context(Merge(source.archive.store, step.chain, parallel=parallel_for(self._link.url)))
        await self._link.blocking(merge.check)
        return step, merge, await self._link.blocking(merge.leases)

    async def _prepare_keyspace(self, manifest: ClusterManifest, name: str, info: KeyspaceInfo) -> None:
        settings, row = info.settings, self._keyspaces.get(name)
        if row and (row["kind"], row["long_keys"]) != (settings.kind, settings.long_keys or settings.kind == "etcd"):
            await self._delete(name)
        if name not in self._keyspaces:
            factor = manifest.settings.get(FACTOR_PREFIX + name)
            await self._send()  # a displaced applier stops here
            await patiently(partial(create_keyspace, self._ledger.rest, name, settings, factor))
            self._keyspaces = await self._ledger.keyspaces()

    async def _apply(self, name: str, step: Step, merge: Merge, grants: list[LeaseGrant]) -> None:
        link, head, number, old = self._link, step.head, self._keyspaces[name]["number"], self._cut_of(name)
        info = head.keyspace
        begun = AppliedCut(archive=head.archive, cluster=info.cluster, series=info.series, period=info.period)
        clock_ms, highest = 0, old.fence if old else 0
        if old and not step.is_load:
            begun, clock_ms = old, old.clock_ms + sum(cut.elapsed_ms for cut in step.chain)
        try:
            for attempts_left in reversed(range(ATTEMPTS_MAX)):
                begun = replace(begun, target=head.checksum, fence=max(revision_of(head), highest + 1))
                await self._send(
                    KeyspaceCut(number, begun), applying=begun.fence, source=self._report.source or begun.cluster
                )
                writer = CutWriter(self._ledger, link.session, name, begun.fence)
                try:
                    # A TTL was read up to `read_ms` after the cut, and must not end early by that much.
                    rows = await writer.write_keys(
                        merge, link.blocking, is_whole=step.is_load, is_etcd=head.keyspace.settings.kind == "etcd",
                        clock_ms=clock_ms + head.read_ms,
                    )  # fmt: skip
                    await writer.write_leases(merge, grants)
                    break
                except Overtaken as error:
                    if not attempts_left:
                        raise
                    highest = error.revision
        finally:
            self._report = replace(self._report, applying=0)
        done = replace(
            begun, number=head.number, checksum=head.checksum, time_ms=head.time_ms, revision=revision_of(head),
            restoring=head.keyspace.restoring, restored_copy=head.keyspace.settings.restored_copy,
            clock_ms=clock_ms, target="",
        )  # fmt: skip
        await self._send(KeyspaceCut(number, done), current_ms=self._report.current_ms | {name: head.time_ms})
        self.applied += 1
        logger.info("%s: applied cut %d of %s: keys=%d", name, head.number, format_ms(head.time_ms), rows)


@contextmanager
def _noting(problems: list[str], subject: str) -> Iterator[None]:
    """A conflict passes, because it means that another process has taken over."""
    try:
        yield
    except CommandFailed as failed:
        if failed.code == "CONFLICT":
            raise
        problems.append(f"{subject}: {failed.message}")
    except (*ARCHIVE_ERRORS, Overtaken) as error:
        problems.append(f"{subject}: {error}")
