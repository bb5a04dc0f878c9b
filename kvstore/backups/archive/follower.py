"""Keeps an archive current: repeats each step of an open history at its own pace, and opens it again when needed."""

import asyncio
from contextlib import suppress
from functools import partial

from kvstore.backups.archive.audit import OnRead
from kvstore.backups.archive.history import ArchiveCondition, OpenHistory, Outdated
from kvstore.backups.archive.ownership import Gone, Refused
from kvstore.backups.archive.setup import RETRY_SECONDS, TEMPORARY, Setup
from kvstore.backups.archive.writer import Writer
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.pins import keep_renewing
from kvstore.base.tasks import Tasks

SURVEY_SECONDS_MAX = 45.0  # each survey leaves a sign of life, well within `location.SILENCE_MS_MAX`
LIST_INTERVALS = 10  # between checks that the files of the newest chains exist
READ_INTERVALS = 2_880  # between checks of their contents
SITE_SECONDS = 0.5  # between two questions to a paired site
MARK_SECONDS = 2.0  # between two looks for a promotion's mark, for a paired site


class Follower(Writer):
    """Either `run` it, or `start` it and call `step`."""

    is_guest = False

    @property
    def interval(self) -> float:
        return self._setup.options.interval

    def ages(self) -> dict[int, float | None]:
        """By keyspace number, the seconds since its newest cut was last current."""
        return self._history.ages() if self._history else {}

    def condition(self) -> ArchiveCondition:
        return self.history.condition()

    def cluster_id(self) -> str:
        return self.history.cluster_id

    async def step(self) -> None:
        """One round of all keyspaces. Failures that may pass are logged. Raises Superseded or Refused."""
        await self._in_open_history(self._step_all)

    async def _step_all(self, history: OpenHistory) -> None:
        await self._setup.attempt("cluster", history.survey)
        await asyncio.gather(*map(history.advance, list(history.writers)))
        await self._setup.attempt("idle keyspaces", history.record_idle)

    async def run(self) -> None:
        """Until cancelled. Raises Superseded, KeyMismatch or Refused. After the last, it can run again."""
        while True:
            try:
                await self._run(self._history or await self._keep_starting())
            except Outdated:
                self._history = None
            except Refused:
                self._history = None
                raise

    async def _keep_starting(self) -> OpenHistory:
        while True:
            try:
                return await self.start()
            except KeyMismatch:  # later, it means that one file is at fault
                raise
            except (*TEMPORARY, Gone) as error:
                self._setup.warn("start", error)
                await asyncio.sleep(min(RETRY_SECONDS, self._setup.options.interval))

    async def _run(self, history: OpenHistory) -> None:
        failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        tasks = Tasks(lambda error: None if failed.done() else failed.set_result(error))
        loops = _Loops(self._setup, history)
        tasks.spawn(loops.keep_surveying(tasks))
        tasks.spawn(keep_renewing(self.pins))
        tasks.spawn(loops.keep_recording())
        tasks.spawn(loops.keep_looking_around())
        tasks.spawn(loops.keep_asking_site())
        tasks.spawn(loops.keep_looking_for_marks())
        tasks.spawn(loops.keep_maintaining())
        tasks.spawn(loops.keep_checking(LIST_INTERVALS, None))
        tasks.spawn(loops.keep_checking(READ_INTERVALS, self._setup.on_read))
        try:
            raise await failed
        finally:
            await tasks.close()


class _Loops:
    """Each runs until it is cancelled, or raises an error that will not pass."""

    def __init__(self, setup: Setup, history: OpenHistory) -> None:
        self._setup = setup
        self._history = history
        self._interval = history.options.interval
        self._survey_seconds = min(self._interval, SURVEY_SECONDS_MAX)
        self._stepped = asyncio.Event()
        self._survey_wanted = asyncio.Event()  # before its time

    async def keep_surveying(self, tasks: Tasks) -> None:
        running: dict[str, asyncio.Task[None]] = {}
        while True:
            running = {series: task for series, task in running.items() if not task.done()}
            for series in self._history.writers:
                if series not in running:
                    running[series] = tasks.spawn(self._keep_following(series))
            with suppress(TimeoutError):
                await asyncio.wait_for(self._survey_wanted.wait(), self._survey_seconds)
            self._survey_wanted.clear()
            if await self._setup.attempt("cluster", self._history.survey) and self._interval > SURVEY_SECONDS_MAX:
                self._stepped.set()

    async def _keep_following(self, series: str) -> None:
        history, now = self._history, asyncio.get_running_loop().time
        writer, pause = history.writers[series], RETRY_SECONDS
        while series in history.writers:
            due = now() + self._interval
            if await history.advance(series):
                pause = RETRY_SECONDS
            else:
                due, pause = min(due, now() + pause), min(2 * pause, self._interval)
            self._stepped.set()
            writer.pin_lost.clear()
            with suppress(TimeoutError):  # a guest's pin must be renewed before it expires, however long the interval
                async with asyncio.timeout_at(due):
                    await writer.pin_lost.wait()

    async def keep_looking_around(self) -> None:
        while True:
            await self._setup.attempt("other histories", partial(self._history.neighbours.look, self._setup.blocking))
            await asyncio.sleep(self._survey_seconds)

    async def keep_asking_site(self) -> None:
        """A closed site must be opened. A revocation is stored at once, or a failover would revive its token."""
        version = 0

        async def ask() -> None:
            nonlocal version
            if (site := await self._history.paired_site()) and site.policy_version != version:
                version = site.policy_version
                self._survey_wanted.set()

        while True:
            await asyncio.sleep(SITE_SECONDS)
            await self._setup.attempt("site", ask)

    async def keep_looking_for_marks(self) -> None:
        """The writes that a site takes between a failover and its fence are lost."""
        look = partial(self._setup.blocking, self._history.claim.require_if_changed)
        while True:
            await asyncio.sleep(MARK_SECONDS)
            if self._history.is_paired:
                await self._setup.attempt("looking for a promotion", look)

    async def keep_recording(self) -> None:
        gathering = min(1.0, self._interval / 4)  # lets the keyspaces of one round share a record
        record = partial(self._history.record_idle, always=self._interval > SURVEY_SECONDS_MAX)
        while True:
            await self._stepped.wait()
            await asyncio.sleep(gathering)
            self._stepped.clear()
            await self._setup.attempt("idle keyspaces", record)
            await asyncio.sleep(self._survey_seconds / 2)

    async def keep_maintaining(self) -> None:
        history = self._history
        pause = max(self._interval, min(history.options.prune_seconds, history.shared.refresh_ms / 2_000))
        await asyncio.sleep(min(pause, 2 * self._interval))  # a follower that restarts often must get here too
        while True:
            await history.maintain()
            await asyncio.sleep(pause)

    async def keep_checking(self, intervals: int, on_read: OnRead | None) -> None:
        """The first pass follows the start closely: restarting the follower is how an operator reacts to damage."""
        await asyncio.sleep(self._interval * (1 if on_read else intervals))
        while True:
            passed = await self._history.check(on_read)
            await asyncio.sleep(self._interval * (intervals if passed else LIST_INTERVALS))
