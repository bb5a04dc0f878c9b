"""Releases the runs that have an owner but no execution.

Invariant: a worker registers before its first claim and never reuses its id. If its registration is missing after one
           of its held keys was read, it is therefore permanently gone.
"""

import asyncio
from collections.abc import Callable

from kvstore.client import Client, Compare, Delete
from kvstore.recipes.retrier import Retrier
from kvstore.runs import transitions
from kvstore.runs.errors import UnreadableRecord
from kvstore.runs.keys import PARTITIONS, RunKeys, held_prefix, parse_held, worker_key
from kvstore.runs.limits import CRASHES_MAX
from kvstore.runs.records import Failure, Run
from kvstore.runs.store import find, scan
from kvstore.workflows import logs
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.worker_tasks import now_ms

CRASHES_WITHOUT_DELAY = 2
BATCH_RUNS = 64
JITTER_MS = 200


async def delete_orphan(kv: Client, run_id: str, key: bytes) -> None:
    """Delete an index key if its run is gone. The forced deletion of an unreadable run leaves such keys."""
    await kv.txn([Compare(RunKeys(run_id).record, "version", "==", 0)], [Delete(0, key)])


class Recovery:
    def __init__(
        self, kv: Client, worker: str, executing: Callable[[Run], bool], retrier: Retrier, metrics: WorkerMetrics
    ) -> None:
        self._kv = kv
        self._worker = worker
        self._executing = executing
        self._retrier = retrier
        self._metrics = metrics
        self._requests = [asyncio.Event() for _ in range(PARTITIONS)]

    def request(self, partition: int) -> None:
        self._requests[partition].set()

    async def serve(self, partition: int) -> None:
        while True:
            await self._requests[partition].wait()
            await asyncio.sleep(self._kv.random.randrange(JITTER_MS) / 1000)  # all workers see a death at once
            self._requests[partition].clear()
            await self._retrier.until_done("release abandoned runs", lambda: self.sweep(partition))

    async def sweep(self, partition: int, only: str | None = None) -> None:
        held: dict[str, list[str]] = {}  # bounded by the workers' concurrency
        async for item in scan(self._kv, held_prefix(partition, only)):
            if parsed := parse_held(item.key):
                held.setdefault(parsed[0], []).append(parsed[1])
        for worker, ids in held.items():
            if worker != self._worker and await self._kv.get(worker_key(worker)) is not None:
                continue
            for start in range(0, len(ids), BATCH_RUNS):
                batch = (self._release(worker, run_id) for run_id in ids[start : start + BATCH_RUNS])
                for error in await asyncio.gather(*batch, return_exceptions=True):
                    if error is not None:
                        raise error

    async def _release(self, worker: str, run_id: str) -> None:
        try:
            stored = await find(self._kv, run_id)
        except UnreadableRecord as error:
            self._retrier.report("use a stored run", UnreadableRecord(f"{run_id!r}: {error}"))
            return
        if stored is None:
            await delete_orphan(self._kv, run_id, RunKeys(run_id).held(worker))
        if stored is None or stored.run.worker != worker:
            return
        run = stored.run
        if worker == self._worker:
            if not self._executing(run):
                await self._kv.txn(*transitions.release(run, now_ms(self._kv)))
            return
        crashes = 1 if run.crashes and await self._progressed(run) else run.crashes + 1
        new = self._after_crash(run, crashes)
        if (await self._kv.txn([stored.unchanged()], transitions.move(run, new))).failed is None:
            self._metrics.recovered.inc()
            if new.error:
                self._metrics.executions.labels(run.name, "paused").inc()
                logs.run_stopped(run, "paused", new.error)

    async def _progressed(self, run: Run) -> bool:
        keys = RunKeys(run.id)
        owner = await self._kv.get_record(keys.owner)
        revisions = [
            item.mod_revision async for item in self._kv.scan(prefix=keys.journal, keys_only=True, consistent=False)
        ]
        return owner is not None and max(revisions, default=0) > owner.create_revision

    def _after_crash(self, run: Run, crashes: int) -> Run:
        now = now_ms(self._kv)
        if crashes >= CRASHES_MAX:
            message = (
                f"{crashes} workers in a row died or lost their lease while this run made no progress: look for a step "
                "that ends the process or blocks the event loop, then retry the run. A cancellation skips that step"
            )
            return transitions.with_status(run, "paused", now, crashes=0, error=Failure("WorkerCrashed", message))
        # Random delays separate the run that causes the crashes from those that only shared its worker.
        delay = self._kv.random.randrange(500 << crashes) if crashes > CRASHES_WITHOUT_DELAY else 0
        return transitions.with_status(run, "pending", now, due_at=now + delay, crashes=crashes)
