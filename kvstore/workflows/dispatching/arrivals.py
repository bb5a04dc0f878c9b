"""Sends due runs to the gates of their limits, and knows up to which time all of them have arrived.

Only a worker can compute a run's limit key, and workers read different partitions at different speeds. Runs therefore
reach a gate in any order.

Invariant: a waiter is `in_order` only after a sweep of the due keys, which began once a run at least as late was at a
           gate, has left no earlier run of that workflow and priority outside its gate.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from kvstore.client import Client, Get, Item
from kvstore.runs import gates, keys
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Failure, Run, Ticket, try_decode, with_error
from kvstore.runs.transitions import Stored, move, with_status
from kvstore.workflows import logs, sealed_errors
from kvstore.workflows.definitions import Catalog, served
from kvstore.workflows.dispatching.recovery import delete_orphan
from kvstore.workflows.flow import digest
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.values.payload import Payloads
from kvstore.workflows.worker_tasks import now_ms

SETTLE_SECONDS = 0.25
HORIZONS_MAX = 1_000
SWEEP_KEYS_MAX = 5_000  # per range. The dispatchers work off a longer one first
SENDS_MAX = 64  # at a time, per range
_AFTER_REVISIONS = 2**63  # a sequence goes in `Ticket.revision`, above any revision


@dataclass(slots=True)
class _Horizon:
    """Of one workflow and priority."""

    reached: int = -1  # runs that were due until then have arrived
    wanted: int = -1
    sweeps: int = 0  # that have begun
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Arrivals:
    def __init__(self, kv: Client, catalog: Catalog, metrics: WorkerMetrics, payloads: Payloads) -> None:
        self._kv = kv
        self._catalog = catalog
        self._metrics = metrics
        self._payloads = payloads
        self._arriving: dict[str, dict[bytes, asyncio.Future[bool]]] = {name: {} for name in catalog}  # by record
        self._horizons: dict[tuple[str, int], _Horizon] = {}

    async def intercept(self, stored: Stored, due_key: bytes) -> bool:
        """Queue or pause a due run, unless it may be claimed. Returns whether the caller must leave it alone."""
        run = stored.run
        if (workflow := served(self._catalog, run)) is None or workflow.flow is None or not gates.needs_gate(run):
            return False
        arriving = self._arriving[run.name]
        while (other := arriving.get(stored.data)) is not None:  # a sweep and the dispatcher have both found it
            await asyncio.wait([other])
            if not other.cancelled():
                return other.result()
        arriving[stored.data] = sent = asyncio.get_running_loop().create_future()
        try:
            sent.set_result(taken := await self._send(stored, due_key))
            return taken
        finally:
            del arriving[stored.data]
            sent.cancel()

    async def settled(self, name: str) -> None:
        """Wait briefly for the runs that this worker is sending, so that the highest priority among them goes first."""
        if arriving := self._arriving.get(name):
            await asyncio.wait(list(arriving.values()), timeout=SETTLE_SECONDS)

    def in_order(self, waiter: Run) -> bool:
        horizon = self._horizons.get((waiter.name, waiter.priority))
        return horizon is not None and _latest_rival(waiter) <= horizon.reached

    async def sweep(self, first: Run, waiters: list[Item], versions: Iterable[int]) -> None:
        """Try to put `first` and the other `waiters` in order. Reviews of many gates share one sweep."""
        if len(self._horizons) >= HORIZONS_MAX:
            self._horizons = {key: one for key, one in self._horizons.items() if one.lock.locked()}
        horizon = self._horizons.setdefault((first.name, first.priority), _Horizon())
        for run in (try_decode(Run, item.value) for item in waiters):
            if run and run.priority == first.priority:
                horizon.wanted = max(horizon.wanted, _latest_rival(run))
        begun = horizon.sweeps
        async with horizon.lock:
            if horizon.sweeps == begun:
                horizon.sweeps += 1
                until, horizon.wanted = horizon.wanted, -1
                ranges = _due_ranges(first.name, first.priority, versions)
                reached = await asyncio.gather(*(self._clear(prefix, first, until) for prefix in ranges))
                horizon.reached = max(horizon.reached, min(reached))

    async def _clear(self, prefix: bytes, like: Run, until: int) -> int:
        """Send the range's runs that were due by `until`. Returns the time up to which none is left."""
        cursor: bytes | None = prefix
        for _ in range(SWEEP_KEYS_MAX // SENDS_MAX):
            page = await self._kv.scan_page(start=cursor, end=prefix + keys.stamp(until + 1), limit=SENDS_MAX)
            runs = {item.key: Stored(run, item.value) for item in page.items if (run := try_decode(Run, item.value))}
            late = {key: one for key, one in runs.items() if _is_rival(one.run, like)}
            if unknown := [one.run for one in late.values() if served(self._catalog, one.run) is None]:
                return (unknown[0].due_at or 0) - 1  # a worker that has its code must send it
            if late:
                await asyncio.gather(*(self.intercept(one, key) for key, one in late.items()))
            if (cursor := page.cursor) is None:
                return until
        return max((one.run.due_at or 0 for one in runs.values()), default=0) - 1

    async def _send(self, stored: Stored, due_key: bytes) -> bool:
        run = stored.run
        new, error = await self._at_gate(run)
        if run.ticket and new.ticket and new.ticket.gate == run.ticket.gate and error is None:
            return False
        writes = move(run, with_error(new, partial(sealed_errors.sealed, self._payloads)))
        done = await self._kv.txn([stored.unchanged()], writes, [Get(0, RunKeys(run.id).record)])
        if done.failed is not None:
            self._metrics.conflicts.inc()
            if done.results[0] is None:
                await delete_orphan(self._kv, run.id, due_key)
        elif new.error is not None:
            self._metrics.executions.labels(run.name, "paused").inc()
            logs.run_stopped(run, "paused", new.error, error)
        else:
            self._metrics.limit_arrivals.labels(run.name).inc()
        return True

    async def _at_gate(self, run: Run) -> tuple[Run, Exception | None]:
        workflow = served(self._catalog, run)
        assert workflow is not None
        assert workflow.flow is not None
        found, gate = await self._kv.get_record(RunKeys(run.id).input), digest(None)
        reason = workflow.flow.description
        try:
            gate = workflow.gate(found.value if found else b"", self._payloads.reading(noted=run.noted))
        except Exception as error:
            if not await self._kv.get_record(RunKeys(run.id).cancel):  # otherwise it could never end
                cause = Failure.of(error)
                message = f"the run's limit_key failed: {cause.message}. Correct it, and then retry the run"
                failure = Failure(cause.type, message, cause.traceback)
                return with_status(run, "paused", now_ms(self._kv), error=failure, waiting_for=reason), error
        fresh = not run.claims or run.ticket is not None
        order = _AFTER_REVISIONS + run.sequence if run.sequence else found.mod_revision if found else 0
        ticket = Ticket(gate, "waiting", run.due_at or 0, order, workflow.version, fresh)
        return with_status(run, "pending", now_ms(self._kv), ticket=ticket, waiting_for=reason), None


def _latest_rival(waiter: Run) -> int:
    """A time by which the runs that go before the waiter had been committed.

    Children and starts in transactions are dated before their predecessors commit. A worker saw them only afterwards.
    """
    arrived_at = waiter.ticket.arrived_at if waiter.ticket else 0
    return max(arrived_at, waiter.updated_at) if waiter.parent or waiter.sequence else arrived_at


def _is_rival(run: Run, like: Run) -> bool:
    """One that has continued as new already holds a slot."""
    return (run.name, run.priority, run.ticket) == (like.name, like.priority, None) and gates.needs_gate(run)


def _due_ranges(name: str, priority: int, versions: Iterable[int]) -> list[bytes]:
    """The prefixes under which such runs are due. A time follows each."""
    partitions, every = range(keys.PARTITIONS), (None, *versions)
    rank = keys.rank(priority) if priority else b""
    ranges = [keys.due_prefix(one, name, version, ranked=bool(rank)) + rank for one in partitions for version in every]
    return ranges + [keys.future_prefix(one) for one in partitions if priority]
