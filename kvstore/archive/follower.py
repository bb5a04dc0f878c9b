"""Keeps an archive current: finds the keyspaces, and gives each a writer that runs at its own pace.

The follower that started last owns the archive. It says so in a ClusterManifest, and an earlier one stops on seeing it.
Until then both may write, which is safe: every manifest is created only if absent.

Invariant: a failure of one keyspace, of the meta group or of retention delays no cut of another keyspace.
Invariant: time, randomness and blocking calls come from the arguments and the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from kvstore.archive import cuts, retention
from kvstore.archive.catalog import Archive, NoArchive, NotRestorable
from kvstore.archive.cluster import Cluster, Survey
from kvstore.archive.cuts import CLUSTER, ClusterManifest, IdleRecord, KeyspaceInfo
from kvstore.archive.series_writer import REPLACED, Overtaken, SeriesWriter, Shared
from kvstore.backup.fetch import Advance, Blocking, Fetcher
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.scratch import ScratchFailed
from kvstore.backup.store import AlreadyExists, Store, StoreError, put
from kvstore.base.clock import Clock
from kvstore.base.errors import KVError, NotFound
from kvstore.base.limits import MIB
from kvstore.base.tasks import Tasks
from kvstore.base.times import format_ms

logger = logging.getLogger(__name__)

BLOCKING_CALLS_MAX = 32
RENEW_CHECK_SECONDS = 5.0
RETRY_SECONDS = 1.0  # doubles, up to the interval
REPEAT_WARNING_SECONDS = 300.0
CLOCK_WARNING_MS = 1_000
REBASE_BYTES_MIN = 64 * MIB
REBASE_PIECES = 20_000  # a restore holds a chain's manifests in memory
_TEMPORARY = (KVError, StoreError, BackupDamaged, NotRestorable, ScratchFailed, OSError)

T = TypeVar("T")


class Superseded(Exception):
    """The archive no longer belongs to this follower."""


class NotAnArchive(Exception):
    """The location holds other files."""


@dataclass(frozen=True, slots=True)
class Options:
    interval: float = 30.0  # seconds, like the other durations
    retain: float = 7 * 86_400.0
    only: tuple[str, ...] = ()
    bytes_per_second: float = 14.0 * MIB
    increments_max: int = 3_000  # a longer chain is merged into a base
    prune_seconds: float = 600.0


def _no_progress() -> AbstractContextManager[Advance]:
    return nullcontext(lambda _keys, _size: None)


class Follower:
    """Either `run` it, or `start` it and call `step` and `maintain`. Create it on its event loop."""

    def __init__(
        self,
        cluster: Cluster,
        store: Store,
        options: Options,
        *,
        clock: Clock,
        rng: random.Random,
        blocking: Blocking,
        progress: Callable[[], AbstractContextManager[Advance]] = _no_progress,
    ) -> None:
        self._options = options
        self._run_blocking = blocking
        self._calls = asyncio.Semaphore(BLOCKING_CALLS_MAX)
        self._archive = Archive(store)
        fetcher = Fetcher(cluster, store, self._blocking, bytes_per_second=options.bytes_per_second)
        refresh_ms = int(options.retain * 1_000 / 2)
        self._shared = Shared(cluster, self._archive, fetcher, self._blocking, clock, progress, refresh_ms)
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._id = rng.randbytes(8).hex()
        self._manifest: ClusterManifest | None = None  # the newest, once it is this follower's
        self._writers: dict[str, SeriesWriter] = {}  # by series
        self._endings: dict[str, str] = {}  # why a writer's keyspace is gone
        self._recorded: dict[str, tuple[int, int]] = {}  # the stored IdleRecord
        self._stepped = asyncio.Event()
        self._warned: dict[str, float] = {}  # when each failing activity was last logged

    async def _blocking(self, call: Callable[[], T], /) -> T:
        async with self._calls:
            return await self._run_blocking(call)

    def ages(self) -> dict[int, float | None]:
        """By keyspace number: seconds since it last equalled its newest stored cut, or None if not known yet."""
        return {
            writer.keyspace.number: None if writer.current_at is None else self._loop.time() - writer.current_at
            for series, writer in self._writers.items()
            if series not in self._endings
        }

    async def start(self) -> None:
        """Take over the archive, or create it. Raises any error of the cluster or store, or NotAnArchive."""
        survey = await self._shared.cluster.survey()
        configuration = await self._configuration(survey)
        while True:
            newest, idle, heads = await self._blocking(self._read_archive)
            known = {one.name for one in survey.keyspaces} | {head.keyspace.name for head in heads}
            if unknown := [name for name in self._options.only if name not in known]:
                raise NotFound(f"there is no keyspace {unknown[0]!r}, or you have no grant on it")
            labels = [document.time_ms for document in (newest, idle, *heads) if document is not None]
            self._shared.latest_ms = max([self._shared.latest_ms, *labels])
            try:
                await self._append(newest, configuration)
                break
            except AlreadyExists:
                continue  # another follower wrote first
        if self._shared.latest_ms > self._shared.clock.wall_ms() + CLOCK_WARNING_MS:
            logger.warning("the clock is behind the archive; cuts are labelled %s", format_ms(self._shared.latest_ms))
        if idle is not None:
            self._shared.unchanged, self._recorded = dict(idle.unchanged), idle.unchanged
        for head in heads:
            if head.kind != "end":
                self._add_writer(head.keyspace)
        self._adopt(survey)

    async def step(self) -> None:
        """One round of all keyspaces. Failures that may pass are logged. Raises Superseded or KeyMismatch."""
        await self._try("cluster", self._survey)
        await asyncio.gather(*(self._advance(series) for series in list(self._writers)))
        await self._try("idle keyspaces", self._record_idle)

    async def run(self) -> None:
        """Until cancelled. Raises Superseded, NotAnArchive or KeyMismatch."""
        while self._manifest is None:
            if await self._try("start", self.start):
                break
            await asyncio.sleep(min(RETRY_SECONDS, self._options.interval))
        failed: asyncio.Future[BaseException] = self._loop.create_future()
        tasks = Tasks(lambda error: None if failed.done() else failed.set_result(error))
        tasks.spawn(self._keep_surveying(tasks))
        tasks.spawn(self._keep_recording())
        tasks.spawn(self._keep_maintaining())
        try:
            raise await failed
        finally:
            await tasks.close()

    # -- loops

    async def _keep_surveying(self, tasks: Tasks) -> None:
        running: dict[str, asyncio.Task[None]] = {}
        while True:
            running = {series: task for series, task in running.items() if not task.done()}
            for series in self._writers:
                if series not in running:
                    running[series] = tasks.spawn(self._keep_following(series, tasks))
            await asyncio.sleep(self._options.interval)
            await self._try("cluster", self._survey)

    async def _keep_following(self, series: str, tasks: Tasks) -> None:
        renewing = tasks.spawn(self._keep_renewing(self._writers[series]))
        pause = RETRY_SECONDS
        while series in self._writers:
            due = self._loop.time() + self._options.interval
            if await self._advance(series):
                pause = RETRY_SECONDS
            else:
                due, pause = min(due, self._loop.time() + pause), min(2 * pause, self._options.interval)
            self._stepped.set()
            await asyncio.sleep(max(0.0, due - self._loop.time()))
        renewing.cancel()

    async def _keep_renewing(self, writer: SeriesWriter) -> None:
        while True:
            await asyncio.sleep(RENEW_CHECK_SECONDS)
            await writer.renew_pins()

    async def _keep_recording(self) -> None:
        gathering = min(1.0, self._options.interval / 4)  # lets the keyspaces of one round share a record
        while True:
            await self._stepped.wait()
            await asyncio.sleep(gathering)
            self._stepped.clear()
            await self._try("idle keyspaces", self._record_idle)
            await asyncio.sleep(self._options.interval / 2)

    async def _keep_maintaining(self) -> None:
        pause = max(self._options.interval, min(self._options.prune_seconds, self._options.retain / 4))
        await asyncio.sleep(min(pause, 2 * self._options.interval))  # a follower that restarts often must get here too
        while True:
            await self.maintain()
            await asyncio.sleep(pause)

    async def _try(self, activity: str, work: Callable[[], Awaitable[object]]) -> bool:
        try:
            await work()
        except _TEMPORARY as error:
            if self._loop.time() - self._warned.get(activity, -REPEAT_WARNING_SECONDS) >= REPEAT_WARNING_SECONDS:
                self._warned[activity] = self._loop.time()
                logger.warning("%s: failed, and will be retried: %s", activity, error)
            return False
        if self._warned.pop(activity, None) is not None:
            logger.info("%s: working again", activity)
        return True

    # -- keyspaces

    async def _advance(self, series: str) -> bool:
        writer = self._writers[series]

        async def work() -> None:
            try:
                if series not in self._endings:
                    await writer.step()
                elif await writer.end(self._endings[series]):
                    del self._writers[series]
                    self._endings.pop(series, None)
            except Overtaken:
                await self._require_ownership()
                raise StoreError("an earlier follower is still writing to the archive") from None

        return await self._try(f"keyspace {writer.keyspace.name}", work)

    async def _survey(self) -> None:
        newest = await self._require_ownership()
        survey = await self._shared.cluster.survey()
        try:
            configuration = await self._configuration(survey)
            if any(getattr(newest, name) != value for name, value in configuration.items()):
                await self._append(newest, configuration)
        except AlreadyExists:
            await self._require_ownership()
        finally:
            self._adopt(survey)

    def _adopt(self, survey: Survey) -> None:
        listed = {keyspace.series: keyspace for keyspace in survey.keyspaces}
        for series, keyspace in listed.items():
            self._add_writer(keyspace)
            if series in self._writers:
                self._writers[series].keyspace = keyspace
        self._endings = {
            series: retention.DELETED if writer.keyspace.cluster == survey.cluster else REPLACED
            for series, writer in self._writers.items()
            if series not in listed
        }

    def _add_writer(self, keyspace: KeyspaceInfo) -> None:
        if keyspace.series not in self._writers and (not self._options.only or keyspace.name in self._options.only):
            self._writers[keyspace.series] = SeriesWriter(self._shared, keyspace)

    async def _record_idle(self) -> None:
        unchanged, store = dict(self._shared.unchanged), self._archive.store
        if unchanged == self._recorded:
            return
        time_ms = self._shared.label(after=self._shared.latest_ms)
        record = cuts.sealed(
            IdleRecord(format=cuts.FORMAT, archive=self._archive.id, time_ms=time_ms, unchanged=unchanged)
        )

        def replace() -> None:
            put(store, cuts.idle_name(record), cuts.encode(record))
            for name in store.list("idle/"):
                if cuts.IDLE.fullmatch(name) and name < cuts.idle_name(record):
                    store.delete(name)

        await self._blocking(replace)
        self._recorded = unchanged

    # -- the cluster's series

    def _read_archive(self) -> tuple[ClusterManifest | None, IdleRecord | None, list[cuts.Cut]]:
        """Blocks. The newest ClusterManifest, the idle record, and each series' newest manifest."""
        archive = self._archive
        try:
            newest = archive.cluster_at()
        except NoArchive:
            if others := [name for name in archive.store.list() if not name.startswith(f"cuts/{CLUSTER}/")]:
                raise NotAnArchive(f"the location is not empty, and holds no archive: it has {others[0]!r}") from None
            return None, None, []
        heads = [archive.newest(archive.series(series)) for series in archive.series_ids()]
        return newest, archive.idle_record(), [head for head in heads if head is not None]

    async def _configuration(self, survey: Survey) -> dict[str, Any]:
        """The fields of a ClusterManifest that come from the cluster."""
        if self._options.only:
            return {"cluster": survey.cluster}
        settings, policy = await self._shared.cluster.configuration()
        return {"cluster": survey.cluster, "settings": settings, "policy": policy}

    async def _append(self, newest: ClusterManifest | None, configuration: dict[str, Any]) -> None:
        """Raises AlreadyExists."""
        manifest = cuts.sealed(
            ClusterManifest(
                format=cuts.FORMAT,
                archive=newest.archive if newest else self._rng.randbytes(16).hex(),
                time_ms=self._shared.label(after=newest.time_ms if newest else 0),
                number=newest.number + 1 if newest else 1,
                previous=newest.checksum if newest else "",
                follower=self._id,
                interval_ms=int(self._options.interval * 1_000),
                retain_ms=int(self._options.retain * 1_000),
                only=self._options.only,
                **configuration,
            )
        )
        name = cuts.cut_name(CLUSTER, manifest.number)
        await self._blocking(partial(put, self._archive.store, name, cuts.encode(manifest)))
        self._archive.id, self._shared.grace_ms, self._manifest = manifest.archive, manifest.grace_ms, manifest
        if newest is not None and newest.cluster != manifest.cluster:
            logger.warning(
                "the archive followed cluster %s; cluster %s starts a separate history",
                newest.cluster,
                manifest.cluster,
            )

    async def _require_ownership(self) -> ClusterManifest:
        try:
            newest = await self._blocking(self._archive.cluster_at)
        except NoArchive:
            raise Superseded("the archive has been removed") from None
        if newest.follower != self._id:
            raise Superseded("another follower has taken over the archive")
        return newest

    # -- retention

    async def maintain(self) -> None:
        """Merge long chains, one at a time, and prune. Failures that may pass are logged."""
        for writer in list(self._writers.values()):
            await self._try(f"new base of {writer.keyspace.name}", partial(self._rebase, writer))
        await self._try("pruning", self._prune)

    async def _rebase(self, writer: SeriesWriter) -> None:
        head, archive, name = writer.head, self._archive, writer.keyspace.name
        if head is None or head.kind != "increment" or writer.needs_base:
            return
        series, added = head.keyspace.series, (writer.added_bytes, writer.added_pieces)
        try:
            base = await self._blocking(lambda: next(archive.bases(archive.series(series)), head))
            if (
                head.number - base.number >= self._options.increments_max
                or head.time_ms - base.time_ms >= self._shared.refresh_ms
                or added[0] > max(base.size, REBASE_BYTES_MIN)
                or added[1] > REBASE_PIECES
            ):
                attempt = self._rng.randbytes(8).hex()
                if merged := await self._blocking(partial(retention.rebase, archive, series, attempt)):
                    logger.info("%s: merged a base at cut %d: keys=%d", name, merged.number, merged.records)
                writer.added_bytes = max(0, writer.added_bytes - added[0])
                writer.added_pieces = max(0, writer.added_pieces - added[1])
        except BackupDamaged as error:
            logger.error("%s: the stored chain is damaged, so the next cut is a base: %s", name, error)
            writer.needs_base = "the chain was damaged"

    async def _prune(self) -> None:
        await self._require_ownership()  # a later follower may retain more
        cutoff_ms = self._shared.clock.wall_ms() - int(self._options.retain * 1_000)
        pruned = await self._blocking(partial(retention.prune, self._archive, cutoff_ms))
        if pruned.files:
            logger.info("pruned: cuts=%d files=%d", pruned.cuts, pruned.files)
        if pruned.problems:
            raise BackupDamaged(pruned.problems[0])
