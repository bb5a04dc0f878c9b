"""What the follower and a guest have in common: they keep a history open, and can bring it up to date on request."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive import cuts
from kvstore.backups.archive.audit import OnRead
from kvstore.backups.archive.history import CONTESTED, OpenHistory, Outdated
from kvstore.backups.archive.opening import open_history
from kvstore.backups.archive.series_writer import Overtaken
from kvstore.backups.archive.setup import Setup
from kvstore.backups.backup.pins import Pins
from kvstore.backups.backup.store import StoreError, put
from kvstore.base.tasks import Tasks

CATCH_UP_STEPS_MAX = 10


class Writer:
    """Call `start` first."""

    is_guest: bool  # it leaves the history to the follower

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._history: OpenHistory | None = None
        self.caught_up_ms = 0  # selects the cuts of the last `catch_up`

    @property
    def is_started(self) -> bool:
        return self._history is not None

    @property
    def history(self) -> OpenHistory:
        assert self._history is not None, "start it first"
        return self._history

    def pins(self) -> list[Pins]:
        return [writer.pins for writer in self._history.writers.values()] if self._history else []

    async def start(self) -> OpenHistory:
        """Raises any error of the cluster or store, or Refused."""
        self._history = None
        self._history = await open_history(self._setup, guest=self.is_guest)
        return self._history

    async def _in_open_history(self, work: Callable[[OpenHistory], Awaitable[None]]) -> None:
        for _ in range(CATCH_UP_STEPS_MAX):
            try:
                return await work(self.history)
            except Outdated:
                await self._setup.persist("start", self.start)
        raise StoreError("the cluster's clock keeps jumping")

    async def catch_up(self) -> None:
        """Return once all that was acknowledged before the call is restorable. No other step may be running."""
        await self._in_open_history(self._catch_up_all)

    async def _catch_up_all(self, history: OpenHistory) -> None:
        tasks = Tasks()

        async def all_keyspaces() -> None:
            await asyncio.gather(*(tasks.spawn(self._catch_up(history, one), awaited=True) for one in history.writers))

        try:
            if not await self._setup.attempt("cluster", history.survey):
                await all_keyspaces()  # the data does not depend on the meta group
                await self._setup.persist("cluster", history.survey)
            await all_keyspaces()
        finally:
            await tasks.close()
        self.caught_up_ms = (
            history.shared.latest_ms
        )  # after a long base, the present is beyond the other keyspaces' cuts
        await self._setup.persist("idle keyspaces", history.record_idle)

    async def _catch_up(self, history: OpenHistory, series: str) -> None:
        writer = history.writers[series]
        activity = f"keyspace {writer.keyspace.name}"
        stored = await self._setup.persist(
            activity, partial(self._setup.blocking, partial(history.archive.series, series))
        )
        first = 0  # the first cut that was seen to appear during this call. Lost manifests make any guess unsafe
        for _ in range(CATCH_UP_STEPS_MAX):
            try:
                is_current = await self._setup.persist(activity, partial(history.step, series))
            except Overtaken:  # the other writer may have begun that cut before this call, but not a later one
                await self._setup.persist(activity, writer.load)
                number = writer.head.number if writer.head else 0
                first = first or (number if number > stored.last else 0)
                is_current = 0 < first < number
            if series not in history.writers or (is_current and not writer.needs_base):
                return
        raise StoreError(f"{activity}: {CONTESTED}")

    async def repair(self, on_read: OnRead | None = None) -> None:
        """Check each newest chain, and replace those that are damaged. No other step may be running."""
        if await self._find_damage(on_read):
            await self._cut_with_requests(base=False)
            if damage := await self._find_damage(on_read):
                raise BackupDamaged(damage)

    async def _find_damage(self, on_read: OnRead | None) -> str:
        for writer in self.history.writers.values():
            await self._setup.persist(f"check of {writer.keyspace.name}", partial(writer.check, on_read))
        return self.history.damage()

    async def _cut_with_requests(self, *, base: bool) -> None:
        """A follower would take each number before a base is read, so it is asked to read one too."""
        history = self.history
        store, requests = history.archive.store, []
        try:
            for series, writer in history.writers.items():
                await writer.load()
                if writer.head is not None and series not in history.endings and (base or writer.needs_base):
                    writer.wanted = writer.head.number + 1
                    requests.append(cuts.request_name(series, writer.wanted))
                    await self._setup.blocking(partial(put, store, requests[-1], b""))
            await self.catch_up()
        finally:
            for name in requests:
                await self._setup.blocking(partial(store.delete, name))
