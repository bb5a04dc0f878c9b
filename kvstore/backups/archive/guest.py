"""Stores cuts once, beside a follower or without one: for `kvctl archive cut`, and for a demotion."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.backups.archive import cuts
from kvstore.backups.archive.claim import STEP_BACK_MS_MAX
from kvstore.backups.archive.history import CLOCK_WARNING_MS
from kvstore.backups.archive.ownership import Refused
from kvstore.backups.archive.writer import Writer
from kvstore.backups.backup.pins import keep_renewing
from kvstore.backups.backup.store import StoreError
from kvstore.base.tasks import Tasks
from kvstore.base.times import format_ms

logger = logging.getLogger("kvstore.archive")

CLOCK_MARGIN_MS = 100  # between the clocks of two nodes


class Guest(Writer):
    is_guest = True

    async def cut(self, *, base: bool = False) -> list[cuts.Cut]:
        """Start, and catch up. Reads every file of the returned cuts' chains."""
        await self.start()
        tasks = Tasks()
        try:
            tasks.spawn(keep_renewing(self.pins))
            await self._cut_with_requests(base=base)
            await self.repair(self._setup.on_read)
            await self._outwait()
            heads = self.history.heads()
            await self._cover()
        finally:
            await tasks.close()
        if self.caught_up_ms < self.history.maintenance.cutoff_ms(
            self.history.shared.retain_ms
        ):  # a follower may have pruned it
            raise StoreError("checking the cuts took longer than the archive's retention, so their time has expired")
        return heads

    async def release(self, confirm: Callable[[], Awaitable[None]]) -> list[cuts.Cut]:
        """After `cut`, once the cluster takes no more writes: store the last cuts, and name them in the archive.

        `confirm` raises unless that still holds. It runs between reading the newest manifest and adding the next.

        Invariant: clients wait for this, so it reads no chain again. A promotion checks the cuts that it applies.
        """

        async def record() -> None:
            await self._setup.blocking(self.history.claim.require)
            await confirm()
            await self._setup.blocking(partial(self.history.claim.release, self.history.heads()))

        await self.catch_up()
        await self._setup.persist("release", record)
        return self.history.heads()

    async def _cover(self) -> None:
        """Check or cut the keyspaces again if any was last seen before `caught_up_ms`.

        Invariant: a gap begins where its keyspace was last seen, so no later gap includes `caught_up_ms`. One
                   that this second round finds may include it, and then fails the request.
        """
        at_ms = self.caught_up_ms
        behind = {series: writer.head for series, writer in self.history.writers.items() if writer.known_ms() < at_ms}
        if not behind:
            return
        await self.catch_up()
        self.caught_up_ms = at_ms
        for series, earlier in behind.items():
            head = self.history.writers[series].head if series in self.history.writers else None
            if head and earlier and head.base > earlier.number:  # only a base can follow a gap
                await self._setup.blocking(partial(self._require_no_gap, series, at_ms))

    def _require_no_gap(self, series: str, at_ms: int) -> None:
        for span in self.history.archive.spans_of(self.history.archive.series(series)):
            if (gap := span.gap) and gap.from_ms < at_ms < (gap.to_ms or math.inf):
                raise StoreError(f"keyspace {span.keyspace.name} got a gap during the cut ({gap.reason}); cut again")

    async def _outwait(self) -> None:
        """Until any later cut gets a time after `caught_up_ms`. Otherwise that time could restore later writes."""
        ahead_ms = self.caught_up_ms - self.history.shared.now_ms()
        if ahead_ms > STEP_BACK_MS_MAX:
            latest = format_ms(self.caught_up_ms)
            raise Refused(f"the cuts are stored, but --at cannot select them: the clock is far behind {latest}")
        if ahead_ms > CLOCK_WARNING_MS:
            logger.warning("waiting %.0f s for the clock to pass the time of the cuts", ahead_ms / 1_000)
        await asyncio.sleep(max(0, ahead_ms + CLOCK_MARGIN_MS) / 1_000)
