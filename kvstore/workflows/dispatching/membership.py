"""Everything that a worker does under one lease and one id.

One watch per partition covers its keys from `due` to `held`, which are adjacent. Journals and payloads lie outside it.

Invariant: no run stays with a dead worker. A partition is swept when its watch opens, when the set of workers changes,
           and when an unregistered worker claims a run, as one that was paused beyond its lease may do.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from kvstore.client import Client, KVError, TxnDone, Unavailable
from kvstore.recipes.local_copy import Records, follow
from kvstore.recipes.retrier import Retrier
from kvstore.recipes.tasks import first, spawn
from kvstore.runs import control, keys, transitions
from kvstore.runs.records import Limit, Run, WorkerInfo, encode, try_decode
from kvstore.workflows import origins
from kvstore.workflows.definitions import Catalog, served
from kvstore.workflows.dispatching.counts import Counts
from kvstore.workflows.dispatching.cron import Cron, Switch
from kvstore.workflows.dispatching.dispatcher import Dispatcher, takeover_delay
from kvstore.workflows.dispatching.gatekeeper import Gatekeeper
from kvstore.workflows.dispatching.head import Due, Head
from kvstore.workflows.dispatching.policies import Policies
from kvstore.workflows.dispatching.recovery import delete_orphan
from kvstore.workflows.dispatching.runner import Runner
from kvstore.workflows.dispatching.schedules import Schedules
from kvstore.workflows.engine.step_limits import StepLimits
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.outcomes import Ending
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.values.payload import PLAIN, Payloads
from kvstore.workflows.worker_tasks import now_ms

DELETIONS_MIN = 4  # at a time; a larger worker does more, to keep up with the runs that it finishes
PROMOTIONS_MAX = 32  # at a time
TICKS_MAX = 32  # at a time
REVIEWS_PER_SLOT = 4  # reviews must outpace arrivals: a backlog of reminders would delay the waiters of every gate
LEAVE_SECONDS = 2.0  # for each phase of leaving; if one fails, the lease's expiry has the same effect


@dataclass(frozen=True)
class Settings:
    catalog: Catalog
    crons: Sequence[Cron]
    concurrency: int
    lease_ttl: float
    metrics: WorkerMetrics
    payloads: Payloads = PLAIN

    @property
    def origins(self) -> dict[str, tuple[str, ...]]:
        newest = (versions[max(versions)] for versions in self.catalog.values())
        return {one.name: classes for one in newest if (classes := origins.classes(one.origin))}


class Membership:
    def __init__(self, kv: Client, settings: Settings, supervisor: Supervisor, retrier: Retrier) -> None:
        self.id = kv.random.randbytes(8).hex()
        self.loop = asyncio.get_running_loop()
        self._kv = kv
        self._settings = settings
        self._retrier = retrier
        self._started_at = now_ms(kv)
        self._lease = kv.lease(settings.lease_ttl)
        self._supervisor = supervisor
        self._keeping = ExitStack()
        self._policies = Policies(kv, self.id, retrier)
        gates = Gatekeeper(
            kv, settings.catalog, self._policies, settings.metrics, settings.payloads, lambda: self._runs.backlog
        )
        self._step_limits = StepLimits(kv, self._lease, retrier)
        self._counts = Counts(kv, self.id, retrier, settings.metrics, self._policies)
        self._runner = Runner(
            kv,
            self.id,
            self._lease,
            settings.catalog,
            supervisor,
            retrier,
            settings.metrics,
            settings.payloads,
            arrivals=gates.arrivals,
            limits=self._step_limits,
        )
        self._runs: Dispatcher = Dispatcher(
            kv, retrier, "claim or execute a run", self._runner.handle, settings.concurrency
        )
        self._runs.overloaded = lambda: supervisor.threads.full
        supervisor.threads.on_room = self._runs.resume
        deletions = max(DELETIONS_MIN, settings.concurrency // 2)
        reviews = REVIEWS_PER_SLOT * max(settings.concurrency, PROMOTIONS_MAX)
        self._chores = {  # which any worker can do, by their range
            keys.expiry_prefix: Dispatcher(kv, retrier, "delete an expired run", self._expire, deletions),
            keys.future_prefix: Dispatcher(kv, retrier, "wake a run with a priority", self._promote, PROMOTIONS_MAX),
            keys.reminder_prefix: Dispatcher(kv, retrier, "admit runs to a limit", gates.remind, reviews),
        }
        self._schedules = Schedules(kv, settings.catalog, settings.metrics, settings.payloads)
        self._switch = Switch(kv, settings.catalog, retrier)
        self._ticks = Dispatcher(kv, retrier, "start a scheduled run", self._schedules.fire, TICKS_MAX)
        self._heads = [self._make_heads(partition) for partition in range(keys.PARTITIONS)]
        self._peers: dict[str, WorkerInfo] = {}
        self._tasks: list[asyncio.Task[object]] = []
        self._endings: list[asyncio.Task[object]] = []

    async def join(self) -> None:
        await self._lease.open()
        try:
            self._keeping.enter_context(self._supervisor.keeping(self._kv, self._lease))
            await self._register(list(self._settings.catalog))
        except BaseException:
            await self._revoke()
            raise
        self._settings.metrics.slots.set(self._settings.concurrency)
        self._start("watch the workers", partial(follow, self._kv, self._peers_changed, prefix=keys.WORKERS))
        self._tasks.append(spawn(self._lease.wait_lost()))
        self._endings = list(self._tasks)
        self._tasks += map(spawn, (self._policies.serve(), self._counts.keep_index(), self._counts.report()))
        for partition, heads in enumerate(self._heads):
            for head in heads.values():
                head.set_delay(0)  # its dispatcher learns that it has not been read yet
            self._start("watch for runs", partial(self._watch, partition))
            self._tasks.append(spawn(self._runner.recovery.serve(partition)))
            self._tasks += [spawn(head.keep_filled(self._kv, self._retrier)) for head in heads.values()]
        for cron in self._settings.crons:
            self._start("start a scheduled run", partial(cron.run, self._kv, self._started_at // 1000))
        self._tasks.append(spawn(self._switch.serve()))
        self._start("apply a time correction to schedules", self._schedules.follow_corrections)

    def start(self, run: Run, arguments: bytes) -> asyncio.Future[TxnDone] | None:
        """Create a run and execute it here. The future gets the outcome of the creation. None if nothing was done."""
        workflow = served(self._settings.catalog, run)
        if workflow is None or workflow.flow is not None or self._lease.lost:  # a limited run must pass its gate
            return None
        created: asyncio.Future[TxnDone] = self.loop.create_future()
        if (task := self._runs.offer(run.id, partial(self._runner.start, run, arguments, created))) is None:
            return None

        def abandon(_: object) -> None:
            if not created.done():
                created.set_exception(Unavailable("the worker stopped", definite=False))

        task.add_done_callback(abandon)
        return created

    def ending(self, run_id: str) -> asyncio.Future[Ending | None] | None:
        return self._runner.ending(run_id)

    async def wait_lost(self) -> None:
        await first(*self._endings)

    async def drain(self, seconds: float) -> None:
        """Claim no more runs, and wait for the steps in progress."""
        self._runs.stop()
        self._ticks.stop()
        self._runner.drain()
        if self._runs.tasks:
            finished = spawn(asyncio.wait(list(self._runs.tasks)))
            self._tasks += [finished, spawn(self._register([]))]  # others stop leaving runs to this worker
            await first(finished, *self._endings, timeout=seconds)

    async def leave(self, *, release: bool) -> None:
        """Abandon all executions. Runs that are not released here count as crashed when they are recovered."""
        self._settings.metrics.slots.set(0)
        tasks: list[asyncio.Task[object]] = list(self._tasks)
        for dispatcher in (self._runs, self._ticks, *self._chores.values()):
            dispatcher.stop()
            tasks += dispatcher.tasks
        for task in tasks:
            task.cancel()
        try:
            await asyncio.wait(tasks, timeout=LEAVE_SECONDS)
            if release:
                sweeps = (self._runner.recovery.sweep(partition, self.id) for partition in range(keys.PARTITIONS))
                with suppress(TimeoutError):
                    await asyncio.wait_for(asyncio.gather(*sweeps, return_exceptions=True), LEAVE_SECONDS)
        finally:
            await self._revoke()

    async def _register(self, names: list[str]) -> None:
        limits: dict[str, dict[int, Limit]] = {}
        for name in names:
            for version, workflow in self._settings.catalog[name].items():
                if workflow.flow is not None:
                    limits.setdefault(name, {})[version] = workflow.flow.limit
        info = WorkerInfo(names, self._started_at, self._settings.concurrency, limits, self._settings.origins, True)
        info = replace(info, crons=[cron.name for cron in self._settings.crons])  # which tick during a drain too
        await self._kv.put(keys.worker_key(self.id), encode(info), lease=self._lease)

    async def _revoke(self) -> None:
        self._keeping.close()
        self._step_limits.close()
        with suppress(KVError):
            await self._lease.revoke(timeout=LEAVE_SECONDS)

    def _start(self, action: str, work: Callable[[], Awaitable[object]]) -> None:
        self._tasks.append(spawn(self._retrier.until_done(action, work)))

    def _due_prefixes(self, partition: int, name: str) -> dict[bytes, bool]:
        """With whether each is ranked."""
        versions = (None, *self._settings.catalog[name])
        return {
            keys.due_prefix(partition, name, one, ranked=ranked): ranked for one in versions for ranked in (False, True)
        }

    def _make_heads(self, partition: int) -> dict[bytes, Head]:
        heads = {area(partition): Head(area(partition), chore.changed) for area, chore in self._chores.items()}
        for name in self._settings.catalog:
            for prefix, ranked in self._due_prefixes(partition, name).items():
                heads[prefix] = Head(prefix, self._runs.changed, ranked=ranked)
            prefix = keys.fire_prefix(partition, name)
            heads[prefix] = Head(prefix, self._ticks.changed)
        return heads

    def _peers_changed(self, records: Records) -> bool:
        """Returns True once this worker's own registration is gone."""
        self._peers = {}
        for key, event in records.items():
            if worker := keys.unescape(key.removeprefix(keys.WORKERS)):
                self._peers[worker] = try_decode(WorkerInfo, event.value or b"") or WorkerInfo([])
        if self.id not in self._peers:
            return True
        self._policies.peers_changed(self._peers)
        self._counts.peers_changed(self._peers)
        self._switch.peers_changed()
        everyone = sorted(self._peers)
        for partition, heads in enumerate(self._heads):
            self._runner.recovery.request(partition)
            for area in self._chores:
                heads[area(partition)].set_delay(takeover_delay(everyone, self.id, partition))
        for name in self._settings.catalog:
            serving = [worker for worker in everyone if worker == self.id or name in self._peers[worker].workflows]
            for partition, heads in enumerate(self._heads):
                for prefix in (*self._due_prefixes(partition, name), keys.fire_prefix(partition, name)):
                    heads[prefix].set_delay(takeover_delay(serving, self.id, partition))
        return False

    async def _watch(self, partition: int) -> None:
        heads, runner = self._heads[partition], self._runner
        own = keys.held_prefix(partition, self.id)
        async with self._kv.watch(start=min(heads), end=keys.prefix_end(keys.held_prefix(partition))) as events:
            # Anything may have happened since an earlier watch failed.
            await self._reset_heads(partition)
            runner.recovery.request(partition)
            runner.notify_all(partition)
            async for event in events:
                if head := heads.get(event.key.rsplit(b"/", 2)[0] + b"/"):
                    head.apply(event.key, event.value)
                elif event.type == "put" and (held := keys.parse_held(event.key)):
                    if held[0] == self.id:
                        runner.held(held[1], event.version)
                    elif held[0] not in self._peers:
                        runner.recovery.request(partition)
                elif event.key.startswith(own) and (held := keys.parse_held(event.key)):
                    runner.released(held[1])

    async def _reset_heads(self, partition: int) -> None:
        """Where neither schedules nor priorities are in use, one read covers all their ranges, which are adjacent."""
        start, end = keys.fire_prefix(partition), keys.prefix_end(keys.ranked_prefix(partition))
        page = await self._kv.scan_page(start=start, end=end, limit=1, keys_only=True)
        empty_until = page.items[0].key if page.items else page.cursor or end
        for prefix, head in self._heads[partition].items():
            if start <= prefix and keys.prefix_end(prefix) <= empty_until:
                head.set_empty()
            else:
                head.reset()

    async def _promote(self, due: Due) -> None:
        if (await self._kv.txn(*transitions.promote(transitions.Stored.of(due.value), now_ms(self._kv)))).failed == 0:
            await delete_orphan(self._kv, due.run_id, due.key)

    async def _expire(self, due: Due) -> None:
        now = max(due.time, now_ms(self._kv))  # the clock may have stepped back since the key became due
        if await control.delete(self._kv, due.run_id, now=now, expired_only=True):
            self._settings.metrics.expired.inc()
        else:
            await delete_orphan(self._kv, due.run_id, due.key)
