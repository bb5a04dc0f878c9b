"""Sends due runs to the gate of their limit, and reviews gates when they have reminders.

A waiting run has no due key, so workers neither keep it in memory nor look at it. Any worker can review any gate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kvstore.client import Client, Compare, Delete, Get, Item
from kvstore.runs import gates, keys
from kvstore.runs.gate_review import WAITERS_MAX, Contents, Review
from kvstore.runs.gates import Gate
from kvstore.runs.keys import RunKeys, prefix_end
from kvstore.runs.records import Failure, Run, Ticket, try_decode
from kvstore.runs.transitions import Stored, move, with_status
from kvstore.workflows import flow, logs
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.dispatching.policies import Policies
from kvstore.workflows.dispatching.recovery import delete_orphan
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import Payloads
from kvstore.workflows.worker_tasks import now_ms

REMINDERS_MAX = 400  # per review
PAGE_KEYS = 48  # most gates fit in one read
ARRIVAL_SECONDS = 0.25  # how long a review waits for the runs that this worker is sending to gates


class Gatekeeper:
    """`backlog` returns whether due runs are waiting for this worker."""

    def __init__(
        self, kv: Client, policies: Policies, metrics: WorkerMetrics, payloads: Payloads, backlog: Callable[[], bool]
    ) -> None:
        self._kv = kv
        self._policies = policies
        self._metrics = metrics
        self._payloads = payloads
        self._backlog = backlog
        self._arriving: dict[asyncio.Future[None], str] = {}  # the workflow of each
        self._reminders: dict[bytes, asyncio.Queue[bytes]] = {}  # of the gates under review

    async def intercept(self, workflow: Workflow[..., Any], stored: Stored, due: Due) -> bool:
        """Queue or pause a due run, unless it may be claimed. Returns whether the caller must leave it alone."""
        run = stored.run
        if workflow.flow is None or (run.ticket and run.ticket.state != "continued"):
            return False
        arrived: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._arriving[arrived] = run.name
        try:
            new, error = await self._arrival(workflow, workflow.flow, run)
            if run.ticket and new.ticket and new.ticket.gate == run.ticket.gate and error is None:
                return False
            done = await self._kv.txn([stored.unchanged()], move(run, new), [Get(0, RunKeys(run.id).record)])
        finally:
            del self._arriving[arrived]
            arrived.set_result(None)
        if done.failed is not None:
            self._metrics.conflicts.inc()
            if done.results[0] is None:
                await delete_orphan(self._kv, run.id, due.key)
        elif new.error is not None:
            self._metrics.executions.labels(run.name, "paused").inc()
            logs.run_stopped(run, "paused", new.error, error)
        else:
            self._metrics.limit_arrivals.labels(run.name).inc()
        return True

    async def _arrival(self, workflow: Workflow[..., Any], limits: flow.Flow, run: Run) -> tuple[Run, Exception | None]:
        found = await self._kv.get_record(RunKeys(run.id).input)
        gate = flow.digest(None)
        try:
            if limits.key is not None:
                gate = limits.gate(
                    *workflow.signature.decode_arguments(found.value if found else b"", payloads=self._payloads)
                )
        except Exception as error:
            if not await self._kv.get_record(RunKeys(run.id).cancel):  # otherwise it could never end
                cause = Failure.of(error)
                message = f"the run's limit_key failed: {cause.message}. Correct it, and then retry the run"
                failure = Failure(cause.type, message, cause.traceback)
                return with_status(run, "paused", now_ms(self._kv), error=failure), error
        fresh = not run.claims or run.ticket is not None
        ticket = Ticket(gate, "waiting", run.due_at or 0, found.mod_revision if found else 0, workflow.version, fresh)
        return with_status(run, "pending", now_ms(self._kv), ticket=ticket, waiting_for=limits.description), None

    async def remind(self, due: Due) -> None:
        """One task reviews a gate, for all its reminders. If it fails, the dispatcher reads them again."""
        if (gate := Gate.of_reminder(due.run_id)) is None:
            return
        if (queue := self._reminders.get(gate.prefix)) is not None:
            await queue.put(due.key)
            return
        self._reminders[gate.prefix] = queue = asyncio.Queue(REMINDERS_MAX)
        queue.put_nowait(due.key)
        try:
            while not queue.empty():
                # Runs that were due together reach the gate in any order, and the best of them should pass first.
                if arriving := [future for future, name in self._arriving.items() if name == gate.name]:
                    await asyncio.wait(arriving, timeout=ARRIVAL_SECONDS)
                reminders = [queue.get_nowait() for _ in range(queue.qsize())]
                while not await self._review(gate, reminders):
                    self._metrics.conflicts.inc()
        finally:
            del self._reminders[gate.prefix]
            while not queue.empty():  # release the tasks that wait for room
                queue.get_nowait()

    async def _review(self, gate: Gate, reminders: list[bytes]) -> bool:
        limits = await self._policies.limits(gate.name)
        contents = await self._read(gate, max((limit.concurrency for limit in limits.values()), default=0))
        now = now_ms(self._kv)
        review = Review(gate, contents, limits, now, self._backlog())
        plan = review.plan(reminders)
        if contents.waiters and not review.passed and await self._free_orphan(gate, contents):
            return False
        if (failed := (await self._kv.txn(*plan)).failed) is None:
            for _, run in review.passed:
                assert run.ticket is not None
                self._metrics.limit_wait.observe(max(0, now - run.ticket.arrived_at) / 1000)
        elif failed:  # a waiter's key changes with its record, unless that is damaged or was removed by other means
            item = review.passed[failed - 1][0]
            await self._kv.txn([Compare(item.key, "mod_revision", "==", item.mod_revision)], [Delete(0, item.key)])
        return failed is None

    async def _read(self, gate: Gate, concurrency: int) -> Contents:
        page = await self._kv.scan_page(start=gate.prefix, end=prefix_end(gate.prefix), limit=PAGE_KEYS)
        items, more = page.items, page.cursor is not None
        if more and not (items and items[-1].key.startswith(gate.waiters)):
            items = await self._scan(gate.prefix, 1)  # the state comes first, if it exists
            items = [item for item in items if item.key == gate.state]
            for prefix, limit in (gate.slots, concurrency or 1), (gate.starts, None), (gate.waiters, WAITERS_MAX):
                items += await self._scan(prefix, limit)
            more = sum(item.key.startswith(gate.waiters) for item in items) == WAITERS_MAX
        slots, starts, waiters = (
            [item for item in items if item.key.startswith(prefix)]
            for prefix in (gate.slots, gate.starts, gate.waiters)
        )
        return Contents(next((item for item in items if item.key == gate.state), None), slots, starts, waiters, more)

    async def _scan(self, prefix: bytes, limit: int | None) -> list[Item]:
        return [item async for item in self._kv.scan(prefix=prefix, limit=limit)]

    async def _free_orphan(self, gate: Gate, contents: Contents) -> bool:
        """Check one slot or reservation. Deleting a run's keys directly, or with release 0.3.0, leaves them behind."""
        if not (held := [item for item in (*contents.slots, *contents.starts) if item.value != gates.USED]):
            return False
        item = self._kv.random.choice(held)
        if (run_id := keys.unescape(item.key.removeprefix(gate.prefix).split(b"/")[1])) is not None:
            found = await self._kv.get_record(RunKeys(run_id).record)
            if found and ((run := try_decode(Run, found.value)) is None or item.key in gates.keys_at_gate(run)):
                return False
        # The key changes together with the record, so if it is as it was before that read, it has no run.
        await self._kv.txn([Compare(item.key, "mod_revision", "==", item.mod_revision)], [Delete(0, item.key)])
        return True
