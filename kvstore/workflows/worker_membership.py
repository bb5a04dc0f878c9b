"""Everything that a worker does under one lease and one id.

One watch per partition covers its due, expiry and held keys, which are adjacent. Journals and payloads lie outside it.

Invariant: no run stays with a dead worker. A partition is swept when its watch opens, when the set of workers changes,
           and when an unregistered worker claims a run, as one that was paused beyond its lease may do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from kvstore.client import Client, KVError, Unavailable
from kvstore.recipes.mirror import Records, follow
from kvstore.recipes.tasks import first, spawn
from kvstore.runs import control, keys
from kvstore.runs.records import Run, WorkerInfo, encode, try_decode
from kvstore.workflows.client import Ending
from kvstore.workflows.cron import Cron
from kvstore.workflows.dispatch import Dispatcher, takeover_delay
from kvstore.workflows.dispatch_head import Due, Head
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.payload import PLAIN, Payloads
from kvstore.workflows.worker_recovery import delete_orphan
from kvstore.workflows.worker_runner import Catalog, Runner
from kvstore.workflows.worker_tasks import Retrier, now_ms

DELETIONS_MIN = 4  # at a time; a larger worker does more, to keep up with the runs that it finishes
LEAVE_SECONDS = 2.0  # for each phase of leaving; if one fails, the lease's expiry has the same effect


@dataclass(frozen=True)
class Settings:
    catalog: Catalog
    crons: Sequence[Cron]
    concurrency: int
    lease_ttl: float
    metrics: WorkerMetrics
    payloads: Payloads = PLAIN


class Membership:
    def __init__(self, kv: Client, settings: Settings, executor: Executor, retrier: Retrier) -> None:
        self.id = kv.random.randbytes(8).hex()
        self.loop = asyncio.get_running_loop()
        self._kv = kv
        self._settings = settings
        self._retrier = retrier
        self._started_at = now_ms(kv)
        self._lease = kv.lease(settings.lease_ttl)
        self._runner = Runner(
            kv, self.id, self._lease, settings.catalog, executor, retrier, settings.metrics, settings.payloads
        )
        self._runs = Dispatcher(kv, retrier, "claim or execute a run", self._runner.handle, settings.concurrency)
        deletions = max(DELETIONS_MIN, settings.concurrency // 2)
        self._expiries = Dispatcher(kv, retrier, "delete an expired run", self._expire, deletions)
        self._heads = [self._make_heads(partition) for partition in range(keys.PARTITIONS)]
        self._peers: dict[str, list[str]] = {}  # the workflows of each registered worker
        self._tasks: list[asyncio.Task[object]] = []
        self._endings: list[asyncio.Task[object]] = []

    async def join(self) -> None:
        await self._lease.open()
        try:
            await self._register(list(self._settings.catalog))
        except BaseException:
            await self._revoke()
            raise
        self._settings.metrics.slots.set(self._settings.concurrency)
        self._start("watch the workers", partial(follow, self._kv, self._peers_changed, prefix=keys.WORKERS))
        self._tasks.append(spawn(self._lease.wait_lost()))
        self._endings = list(self._tasks)
        for partition, heads in enumerate(self._heads):
            self._start("watch for runs", partial(self._watch, partition))
            self._tasks.append(spawn(self._runner.recovery.serve(partition)))
            self._tasks += [spawn(head.keep_filled(self._kv, self._retrier)) for head in heads.values()]
        for cron in self._settings.crons:
            self._start("start a scheduled run", partial(cron.run, self._kv, self._started_at // 1000))

    def start(self, run: Run, arguments: bytes) -> asyncio.Future[None] | None:
        """Create a run and execute it here. The future gets the outcome of the creation. None if nothing was done."""
        versions = self._settings.catalog.get(run.name)
        if not versions or (run.version is not None and run.version not in versions) or self._lease.lost:
            return None
        created: asyncio.Future[None] = self.loop.create_future()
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
        self._runner.drain()
        if self._runs.tasks:
            finished = spawn(asyncio.wait(list(self._runs.tasks)))
            self._tasks += [finished, spawn(self._register([]))]  # others stop leaving runs to this worker
            await first(finished, *self._endings, timeout=seconds)

    async def leave(self, *, release: bool) -> None:
        """Abandon all executions. Runs that are not released here count as crashed when they are recovered."""
        self._settings.metrics.slots.set(0)
        self._runs.stop()
        self._expiries.stop()
        tasks = [*self._tasks, *self._runs.tasks, *self._expiries.tasks]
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
        info = WorkerInfo(names, self._started_at, self._settings.concurrency)
        await self._kv.put(keys.worker_key(self.id), encode(info), lease=self._lease)

    async def _revoke(self) -> None:
        with suppress(KVError):
            await self._lease.revoke(timeout=LEAVE_SECONDS)

    def _start(self, action: str, work: Callable[[], Awaitable[object]]) -> None:
        self._tasks.append(spawn(self._retrier.until_done(action, work)))

    def _due_prefixes(self, partition: int, name: str) -> list[bytes]:
        return [keys.due_prefix(partition, name, version) for version in (None, *self._settings.catalog[name])]

    def _make_heads(self, partition: int) -> dict[bytes, Head]:
        expiry = keys.expiry_prefix(partition)
        due = [prefix for name in self._settings.catalog for prefix in self._due_prefixes(partition, name)]
        return {expiry: Head(expiry, self._expiries.changed)} | {one: Head(one, self._runs.changed) for one in due}

    def _peers_changed(self, records: Records) -> bool:
        """Returns True once this worker's own registration is gone."""
        self._peers = {}
        for key, event in records.items():
            if worker := keys.unescape(key.removeprefix(keys.WORKERS)):
                info = try_decode(WorkerInfo, event.value or b"")
                self._peers[worker] = info.workflows if info else []
        if self.id not in self._peers:
            return True
        everyone = sorted(self._peers)
        for partition, heads in enumerate(self._heads):
            self._runner.recovery.request(partition)
            heads[keys.expiry_prefix(partition)].set_delay(takeover_delay(everyone, self.id, partition))
        for name in self._settings.catalog:
            serving = [worker for worker in everyone if worker == self.id or name in self._peers[worker]]
            for partition, heads in enumerate(self._heads):
                for prefix in self._due_prefixes(partition, name):
                    heads[prefix].set_delay(takeover_delay(serving, self.id, partition))
        return False

    async def _watch(self, partition: int) -> None:
        heads, runner = self._heads[partition], self._runner
        async with self._kv.watch(start=min(heads), end=keys.prefix_end(keys.held_prefix(partition))) as events:
            # Anything may have happened since an earlier watch failed.
            for stale in heads.values():
                stale.reset()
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

    async def _expire(self, due: Due) -> None:
        now = max(due.time, now_ms(self._kv))  # the clock may have stepped back since the key became due
        if await control.delete(self._kv, due.run_id, now=now, expired_only=True):
            self._settings.metrics.expired.inc()
        else:
            await delete_orphan(self._kv, due.run_id, due.key)
