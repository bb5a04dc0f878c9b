"""Reviews the gates of limits when they have reminders.

A waiting run has no due key, so workers neither keep it in memory nor look at it. Any worker can review any gate.
"""

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from kvstore.client import Client, Item
from kvstore.runs import control, gates, keys
from kvstore.runs.deadlocks import find_deadlock
from kvstore.runs.gate_review import WAITERS_MAX, Contents, Review
from kvstore.runs.gates import Gate
from kvstore.runs.keys import RunKeys, prefix_end
from kvstore.runs.records import Failure, Run, Status, try_decode
from kvstore.runs.store import delete_unchanged, find_readable
from kvstore.runs.transitions import Transition, move, with_status
from kvstore.workflows import logs
from kvstore.workflows.definitions import Catalog
from kvstore.workflows.dispatching.arrivals import Arrivals
from kvstore.workflows.dispatching.head import Due
from kvstore.workflows.dispatching.policies import Policies
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import Payloads
from kvstore.workflows.worker_tasks import now_ms

REMINDERS_MAX = 400  # per review
PAGE_KEYS = 48  # most gates fit in one read
HOLDERS_MAX = 32  # that one review gives a higher priority


class Gatekeeper:
    """`backlog` returns whether due runs are waiting for this worker."""

    def __init__(
        self,
        kv: Client,
        catalog: Catalog,
        policies: Policies,
        metrics: WorkerMetrics,
        payloads: Payloads,
        backlog: Callable[[], bool],
    ) -> None:
        self.arrivals = Arrivals(kv, catalog, metrics, payloads)
        self._kv = kv
        self._policies = policies
        self._metrics = metrics
        self._backlog = backlog
        self._reminders: dict[bytes, asyncio.Queue[bytes]] = {}  # of the gates under review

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
                await self.arrivals.settled(gate.name)
                reminders = [queue.get_nowait() for _ in range(queue.qsize())]
                while not await self._review(gate, reminders):
                    self._metrics.conflicts.inc()
        finally:
            del self._reminders[gate.prefix]
            while not queue.empty():  # release the tasks that wait for room
                queue.get_nowait()

    async def _review(self, gate: Gate, reminders: list[bytes]) -> bool:
        limits = await self._policies.limits(gate.name)
        concurrency = max((limit.concurrency for limit in limits.values()), default=0)
        for swept in (False, True):
            contents, now = await self._read(gate, concurrency), now_ms(self._kv)
            review = Review(gate, contents, limits, now, self._backlog(), self.arrivals.in_order)
            plan = review.plan(reminders)
            if swept or review.early is None:
                break
            await self.arrivals.sweep(review.early, contents.waiters, limits)
        if contents.waiters and not review.passed and await self._free_orphan(gate, contents):
            return False
        if (failed := (await self._kv.txn(*plan)).failed) is None:
            for _, run in review.passed:
                assert run.ticket is not None
                self._metrics.limit_wait.observe(max(0, now - run.ticket.arrived_at) / 1000)
            if review.blocked is not None:
                await self._lend_priority(gate, review.outranked[:HOLDERS_MAX], review.blocked.priority)
            if review.may_deadlock and not review.passed:
                await self._break_deadlock(gate)
        elif failed:  # a waiter's key changes with its record, unless that is damaged or was removed by other means
            await delete_unchanged(self._kv, review.passed[failed - 1][0])
        return failed is None

    async def _lend_priority(self, gate: Gate, slots: list[Item], priority: int) -> None:
        """Otherwise the waiter would wait for every run that goes before the holders."""
        for slot in slots:
            stored = await find_readable(self._kv, keys.last_id(slot.key))
            if stored and (run := stored.run).ticket and run.status != "running" and run.priority < priority:
                await self._kv.txn([stored.unchanged()], move(run, replace(run, priority=priority)))

    async def _break_deadlock(self, gate: Gate) -> None:
        """Fail one waiting child, so that its parent goes on or gives up its slot.

        One that has begun, and waits again after a retry, may have something to undo. It is paused instead.
        """
        now = now_ms(self._kv)
        if (found := await find_deadlock(self._kv, gate, now)) is None:
            return
        run = found.waiter.run
        failure = Failure(
            "Deadlock",
            f"the run needs a slot of workflow {run.name!r}, but every holder waits for a child that needs one too. "
            "Call such children from a workflow that holds no slot, or raise the concurrency",
        )
        status: Status = "paused" if control.has_begun(run) else "failed"
        plan = Transition([one.unchanged() for one in found.runs], [])
        if status == "failed":
            plan |= await control.end_unbegun(self._kv, found.waiter, status, now, failure)
        else:
            paused = with_status(run, status, now, error=failure, ticket=None, waiting_for=run.waiting_for)
            plan |= Transition([], move(run, paused))
        if (await self._kv.txn(*plan)).failed is None:
            self._metrics.executions.labels(run.name, status).inc()
            logs.run_stopped(run, status, failure)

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
        return [item async for item in self._kv.scan(prefix=prefix, limit=limit, consistent=False)]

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
        await delete_unchanged(self._kv, item)
        return True
