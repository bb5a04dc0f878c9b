"""A tenant that the worker leaves while it has no work. It then costs one watch and one timer.

Invariant: the watch opens before the queues are read, so each key that makes work is read or arrives as an event.
Invariant: a run that any worker holds counts as work, because that worker may die.
"""

import asyncio
import math
from collections.abc import Mapping

from kvstore.client import Client, Event, KeyspaceSuspended, Watch
from kvstore.recipes.bridge import wait_for_correction
from kvstore.recipes.retrier import retry_seconds
from kvstore.recipes.tasks import first, spawn, stop
from kvstore.runs import keys, served
from kvstore.runs.backlog import queue_fronts
from kvstore.workflows.dispatching.membership import Membership
from kvstore.workflows.dispatching.queues import Work
from kvstore.workflows.dispatching.settings import Settings
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.tenants.tenant import Tenant, refuse_namesakes
from kvstore.workflows.worker_tasks import log, now_ms, timer_seconds

IDLE_SECONDS = 30.0
REVISIT_SECONDS = 300.0  # by then a deployment has probably ended, and its limits and crons can be stored
TURN_SECONDS = 0.25  # then the next tenant may begin to join, so that an unavailable one blocks no others


class IdlingTenant(Tenant):
    """It joins once after `visit_seconds` even without work, to store its limits and the cursors of its crons.

    `joins` paces all tenants: every cron ticks in each of them at the same moment.
    """

    def __init__(
        self,
        kv: Client,
        settings: Settings,
        supervisor: Supervisor,
        slots: Mapping[Work, Slots],
        joins: asyncio.Semaphore,
        visit_seconds: float,
    ) -> None:
        super().__init__(kv, settings, supervisor, slots)
        self._joins = joins
        self._loop = asyncio.get_running_loop()
        self._visit_at = self._loop.time() + visit_seconds
        self._since: int | None = None  # the store's time when it first reached the keyspace
        self._is_marked = self._is_suspended = False

    async def serve(self) -> None:
        failures = 0
        while True:
            try:
                await self._wait_for_work()
                await self._work(self.membership or await self._enter())
                failures = 0
            except Exception as error:
                if not isinstance(error, KeyspaceSuspended):
                    self._retrier.report("serve the keyspace", error)
                elif not self._is_suspended:  # an operator's decision, and no fault of the worker
                    log.warning("the keyspace is suspended: its runs continue once it is resumed")
                failures, self._is_suspended = failures + 1, isinstance(error, KeyspaceSuspended)
                if self.membership and self.membership.quiet_seconds >= IDLE_SECONDS:
                    await self._leave(self.membership)
                if self.membership:
                    await self._work(self.membership)
                await asyncio.sleep(retry_seconds(self.kv, failures))

    async def _enter(self) -> Membership:
        await self._joins.acquire()
        turn = spawn(asyncio.sleep(TURN_SECONDS))
        turn.add_done_callback(lambda _: self._joins.release())
        try:
            await refuse_namesakes(self.kv, self._settings)
            assert self._since is not None
            membership = await self._join(self._since)
            self._visit_at = math.inf
            await first(turn, membership.queues_read)
        finally:
            turn.cancel()
        if not self._is_marked:
            await self.kv.txn([], served.marks(self._settings.catalog))
            self._is_marked = True
        return membership

    async def _work(self, membership: Membership) -> None:
        """Returns once the membership is lost or has had no work for IDLE_SECONDS, but not before that time."""
        seconds = IDLE_SECONDS
        while seconds > 0:
            if await membership.wait_lost(timer_seconds(seconds)):
                self._visit_at = self._loop.time()  # its own runs may need to be recovered
                return await self._abandon(membership)
            seconds = IDLE_SECONDS - membership.quiet_seconds

    async def _wait_for_work(self) -> None:
        """A member leaves, unless there is work already."""
        kv = self.kv
        start, end = keys.PARTITIONED
        async with kv.watch(start=start, end=end) as events:
            self._since = self._since or now_ms(kv)
            correction = kv.time_corrections.last.stamp
            due = await self._first_work(self._since)
            self._is_suspended = False
            if membership := self.membership:
                if due > now_ms(kv):
                    await membership.counts.count_all()
                if due <= now_ms(kv) or membership.quiet_seconds < IDLE_SECONDS:
                    return
                await self._leave(membership)
            waits = spawn(self._until(due, events)), spawn(wait_for_correction(kv, correction))
            try:
                await first(*waits)
                for wait in waits:
                    if wait.done():
                        wait.result()
            finally:
                await stop(*waits)

    async def _leave(self, membership: Membership) -> None:
        self.membership = None
        if membership.contested:
            self._visit_at = self._loop.time() + REVISIT_SECONDS
        await membership.leave(release=False)  # it holds no run

    async def _until(self, due: float, events: Watch) -> None:
        while (seconds := min((due - now_ms(self.kv)) / 1000, self._visit_at - self._loop.time())) > 0:
            if event := await events.next(timer_seconds(seconds)):
                due = min(due, self._work_from(event))

    async def _first_work(self, since: int) -> float:
        """The store's time of the first work, in milliseconds."""
        kv = self.kv

        async def in_partition(partition: int) -> float:
            fronts = [item async for item in queue_fronts(kv, *keys.queues_range(partition), keys_only=True)]
            held = await kv.scan_page(prefix=keys.held_prefix(partition), limit=1, keys_only=True)
            return min((self._work_at(item.key) for item in (*fronts, *held.items)), default=math.inf)

        times = await asyncio.gather(*map(in_partition, range(keys.PARTITIONS)))
        ticks = await asyncio.gather(*(cron.next_tick(kv, since // 1000) for cron in self._settings.crons))
        offset_ms = kv.time_corrections.last.offset_ms
        return min(*times, *(tick * 1000 + offset_ms for tick in ticks if tick is not None))

    def _work_from(self, event: Event) -> float:
        if keys.counted_name(event.key):  # the number of paused runs has changed
            return 0
        return self._work_at(event.key) if event.type == "put" else math.inf

    def _work_at(self, key: bytes) -> float:
        if keys.queue_of(key) in self._settings.queues and (timed := keys.parse_timed(key)):
            return timed[0]
        return 0 if keys.parse_held(key) else math.inf
