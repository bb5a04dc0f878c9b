"""Everything that a worker does in one keyspace, under one lease and one id.

One watch per partition covers its keys from `due` to `held`, which are adjacent. Journals and payloads lie outside it.

Invariant: no run stays with a dead worker. A partition is swept when its watch opens, when the set of workers changes,
           and when an unregistered worker claims a run, as one that was paused beyond its lease may do.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial

from kvstore.client import Client, KVError, TxnDone, Unavailable
from kvstore.recipes.local_copy import Records, follow
from kvstore.recipes.retrier import Retrier
from kvstore.recipes.tasks import first, spawn
from kvstore.runs import control, keys, transitions
from kvstore.runs.records import Run, WorkerInfo, encode, try_decode
from kvstore.workflows.definitions import served
from kvstore.workflows.dispatching.counts import Counts
from kvstore.workflows.dispatching.cron import Switch
from kvstore.workflows.dispatching.dispatcher import Dispatcher
from kvstore.workflows.dispatching.gatekeeper import Gatekeeper
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.dispatching.policies import Policies
from kvstore.workflows.dispatching.queues import Queues, Work
from kvstore.workflows.dispatching.recovery import delete_orphan
from kvstore.workflows.dispatching.runner import Runner
from kvstore.workflows.dispatching.schedules import Schedules
from kvstore.workflows.dispatching.settings import Settings
from kvstore.workflows.engine.step_limits import StepLimits
from kvstore.workflows.outcomes import Ending
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.supervision.supervisor import Supervisor
from kvstore.workflows.worker_tasks import now_ms

DELETIONS_MIN = 4  # at a time; a larger worker does more, to keep up with the runs that it finishes
PROMOTIONS_MAX = 32  # at a time
TICKS_MAX = 32  # at a time
REVIEWS_PER_SLOT = 4  # reviews must outpace arrivals: a backlog of reminders would delay the waiters of every gate
LEAVE_SECONDS = 2.0  # for each phase of leaving; if one fails, the lease's expiry has the same effect


def worker_slots(supervisor: Supervisor, concurrency: int) -> dict[Work, Slots]:
    """The bounds on each kind of work, for all of a worker's tenants together."""
    sizes = {
        Work.TICK: TICKS_MAX,
        Work.EXPIRY: max(DELETIONS_MIN, concurrency // 2),
        Work.PROMOTION: PROMOTIONS_MAX,
        Work.REVIEW: REVIEWS_PER_SLOT * max(concurrency, PROMOTIONS_MAX),
    }
    return {Work.RUN: supervisor.slots} | {work: Slots(size, shared=supervisor.shared) for work, size in sizes.items()}


class Membership:
    """`since` is the store's time from which this worker is responsible for its crons' ticks, in milliseconds."""

    def __init__(
        self,
        kv: Client,
        settings: Settings,
        supervisor: Supervisor,
        slots: Mapping[Work, Slots],
        retrier: Retrier,
        since: int,
    ) -> None:
        self.id = kv.random.randbytes(8).hex()
        self.loop = asyncio.get_running_loop()
        self.contested = False  # whether a peer has declared other limits or crons for a workflow of this worker
        self._kv = kv
        self._settings = settings
        self._retrier = retrier
        self._since = since
        self._registration = settings.registration(now_ms(kv))
        self._lease = kv.lease(settings.lease_ttl)
        self._supervisor = supervisor
        self._keeping = ExitStack()
        self._policies = Policies(kv, self.id, retrier)
        gates = Gatekeeper(
            kv, settings.catalog, self._policies, settings.metrics, settings.payloads, lambda: self._runs.backlog
        )
        self._step_limits = StepLimits(kv, self._lease, retrier)
        self.counts = Counts(kv, self.id, retrier, settings.metrics, self._policies)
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
        self._schedules = Schedules(kv, settings.catalog, settings.metrics, settings.payloads)
        self._switch = Switch(kv, settings.catalog, retrier)
        self._dispatchers = {
            work: Dispatcher(kv, retrier, action, handle, slots[work])
            for work, action, handle in (
                (Work.RUN, "claim or execute a run", self._runner.handle),
                (Work.TICK, "start a scheduled run", self._schedules.fire),
                (Work.EXPIRY, "delete an expired run", self._expire),
                (Work.PROMOTION, "wake a run with a priority", self._promote),
                (Work.REVIEW, "admit runs to a limit", gates.remind),
            )
        }
        self._runs: Dispatcher = self._dispatchers[Work.RUN]
        self._queues = Queues(kv, self.id, settings.queues, self._dispatchers, retrier)
        self.queues_read = self._queues.all_read
        self._peers: dict[str, WorkerInfo] = {}
        self._tasks: list[asyncio.Task[object]] = []
        self._endings: list[asyncio.Task[object]] = []

    @property
    def quiet_seconds(self) -> float:
        """For how long it has had no work."""
        dispatchers = self._dispatchers.values()
        return min(0 if one.tasks else self.loop.time() - one.worked_at for one in dispatchers)

    async def join(self) -> None:
        await self._lease.open()
        try:
            self._keeping.enter_context(self._supervisor.keeping(self._kv, self._lease))
            await self._register(self._registration)
        except BaseException:
            await self._revoke()
            raise
        self._start("watch the workers", partial(follow, self._kv, self._peers_changed, prefix=keys.WORKERS))
        self._tasks.append(spawn(self._lease.wait_lost()))
        self._endings = list(self._tasks)
        self._tasks += map(spawn, (self._policies.serve(), self.counts.keep_index(), self.counts.report()))
        self._queues.start()
        for partition in range(keys.PARTITIONS):
            self._start("watch for runs", partial(self._watch, partition))
            self._tasks.append(spawn(self._runner.recovery.serve(partition)))
        for cron in self._settings.crons:
            self._start("start a scheduled run", partial(cron.run, self._kv, self._since // 1000))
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

    async def wait_lost(self, timeout: float | None = None) -> bool:
        await first(*self._endings, timeout=timeout)
        return any(task.done() for task in self._endings)

    async def drain(self, seconds: float) -> None:
        """Claim no more runs, and wait for the steps in progress."""
        self._runs.stop()
        self._dispatchers[Work.TICK].stop()
        self._runner.drain()
        if self._runs.tasks:
            finished = spawn(asyncio.wait(list(self._runs.tasks)))
            draining = self._settings.registration(self._registration.started_at, draining=True)
            self._tasks += [finished, spawn(self._register(draining))]  # others stop leaving runs to this worker
            await first(finished, *self._endings, timeout=seconds)

    async def leave(self, *, release: bool) -> None:
        """Abandon all executions. Runs that are not released here count as crashed when they are recovered."""
        self._queues.stop()
        tasks: list[asyncio.Task[object]] = [*self._tasks, *self._queues.tasks]
        for dispatcher in self._dispatchers.values():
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

    async def _register(self, info: WorkerInfo) -> None:
        await self._kv.put(keys.worker_key(self.id), encode(info), lease=self._lease)

    async def _revoke(self) -> None:
        self._keeping.close()
        self._step_limits.close()
        with suppress(KVError):
            await self._lease.revoke(timeout=LEAVE_SECONDS)

    def _start(self, action: str, work: Callable[[], Awaitable[object]]) -> None:
        self._tasks.append(spawn(self._retrier.until_done(action, work)))

    def _peers_changed(self, records: Records) -> bool:
        """Returns True once this worker's own registration is gone."""
        self._peers = {}
        for key, event in records.items():
            if worker := keys.unescape(key.removeprefix(keys.WORKERS)):
                self._peers[worker] = try_decode(WorkerInfo, event.value or b"") or WorkerInfo([])
        if self.id not in self._peers:
            return True
        self.contested |= any(_disagree(self._registration, peer) for peer in self._peers.values())
        self._policies.peers_changed(self._peers)
        self.counts.peers_changed(self._peers)
        self._switch.peers_changed()
        self._queues.peers_changed(self._peers)
        for partition in range(keys.PARTITIONS):
            self._runner.recovery.request(partition)
        return False

    async def _watch(self, partition: int) -> None:
        queues, heads, runner = self._queues, self._queues.heads, self._runner
        own = keys.held_prefix(partition, self.id)
        start, end = keys.queues_range(partition)[0], keys.prefix_end(keys.held_prefix(partition))
        async with self._kv.watch(start=start, end=end) as events:
            # Anything may have happened since an earlier watch failed.
            await queues.reset(partition)
            runner.recovery.request(partition)
            runner.notify_all(partition)
            async for event in events:
                if head := heads.get(prefix := keys.queue_of(event.key)):
                    head.apply(event.key, event.value)
                elif event.type != "put":
                    if event.key.startswith(own) and (held := keys.parse_held(event.key)):
                        runner.released(held[1])
                elif held := keys.parse_held(event.key):
                    if held[0] == self.id:
                        runner.held(held[1], event.version)
                    elif held[0] not in self._peers:
                        runner.recovery.request(partition)
                elif head := queues.add(prefix):
                    head.apply(event.key, event.value)

    async def _promote(self, due: Due) -> None:
        if (await self._kv.txn(*transitions.promote(transitions.Stored.of(due.value), now_ms(self._kv)))).failed == 0:
            await delete_orphan(self._kv, due.run_id, due.key)

    async def _expire(self, due: Due) -> None:
        now = max(due.time, now_ms(self._kv))  # the clock may have stepped back since the key became due
        if await control.delete(self._kv, due.run_id, now=now, expired_only=True):
            self._settings.metrics.expired.inc()
        else:
            await delete_orphan(self._kv, due.run_id, due.key)


def _disagree(ours: WorkerInfo, theirs: WorkerInfo) -> bool:
    def declared(info: WorkerInfo, name: str) -> object:
        return info.limits.get(name), name in (info.workflows if info.crons is None else info.crons)

    return any(declared(ours, name) != declared(theirs, name) for name in ours.workflows if name in theirs.workflows)
