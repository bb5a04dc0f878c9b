"""Starts the runs of a workflow that has a cron schedule. schedules.py commits its ticks with the same functions.

A run's id is NAME@TICK, with the tick in UTC. Of the ticks that pass while no worker is up, only the latest starts a
run. A new schedule has no missed ticks, and a changed one only a tick that its predecessor had too.

A cron is switched off once a worker serves the workflow without it, and no live worker has it. It then counts as new.

Invariant: a tick starts at most one run, even if that run is deleted: the run is created in the transaction that
           advances `workflows/cron/NAME`, and the time stored there never decreases. The exception is a
           correction of the store's time, since wrong clocks may have advanced it by years.
"""

import asyncio
from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.client import Client, Put
from kvstore.recipes.retrier import Retrier
from kvstore.runs import queries
from kvstore.runs.keys import ROOT, escape_name
from kvstore.runs.records import FINISHED, Record, Run, Time, WorkerInfo, encode, try_decode
from kvstore.runs.store import find_readable
from kvstore.runs.ticks import Schedule, tick_id, tick_run
from kvstore.runs.transitions import Transition, create, unchanged
from kvstore.workflows import origins
from kvstore.workflows.definitions import Catalog, Workflow
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.worker_tasks import log, now_ms, timer_seconds


class Cursor(Record, frozen=True):
    schedule: str  # empty while the cron is switched off
    time: Time  # the ticks up to here have been handled
    seed: str = ""  # random; empty in a record from before 0.5.0
    corrected: int = 0  # the stamp of the last correction that its writer knew; likewise
    started: Time = 0  # the last tick that started a run, if that is before `time`; likewise
    version: int = 0  # of the workflow that has the cron


class Cron:
    """Raises PayloadError if the workflow requires arguments."""

    def __init__(self, workflow: Workflow[..., Any], metrics: WorkerMetrics) -> None:
        assert workflow.cron is not None
        self._workflow = workflow
        self._metrics = metrics
        self._schedule = Schedule(workflow.cron, workflow.timezone)
        self._text = f"{self._schedule.expression} {workflow.timezone}"
        self._arguments = workflow.signature.encode_arguments(())
        self._key = _cursor_key(workflow.name)
        self.name = workflow.name

    async def run(self, kv: Client, since: int) -> None:
        """`since` is the store's time when this worker joined, in seconds. After an unknown outcome, call again."""
        joining = True
        while True:
            now = int(kv.real_time())
            if not await self.advance(kv, kv.time_corrections.real(since * 1000) // 1000, now, joining=joining):
                continue
            joining = False
            if (tick := self._schedule.after(now)) is None:
                return
            await asyncio.sleep(timer_seconds(tick - kv.real_time()))

    async def advance(self, kv: Client, since: int, now: int, *, joining: bool = False) -> bool:
        """Handle the ticks up to `now`. False if another worker changed the cursor meanwhile.

        Invariant: a worker that is `joining` writes the cursor, so one that has not seen it cannot switch the cron off.
        """
        correction = kv.time_corrections.last  # as of `now`
        found = await kv.get_record(self._key)
        cursor = try_decode(Cursor, found.value) if found else None
        if cursor and cursor.corrected > correction.stamp:  # `now` may be hours off until this worker learns of it
            return True
        if cursor and cursor.corrected < correction.stamp:
            cursor = replace(cursor, time=min(cursor.time, correction.time_ms))
        known, handled = self._handled(cursor, since)
        tick = self._schedule.latest(handled, now)
        if tick is None and cursor and not known:
            tick = self._shared_tick(cursor, now)
        seed = cursor.seed if cursor else ""
        if tick is None and known and seed and not joining:
            return True
        seed = seed or kv.random.randbytes(8).hex()
        previous = (cursor.started or cursor.time) // 1000 if cursor else 0
        busy = await unfinished(kv, self._id(previous)) if self._workflow.overlap == "skip" else None
        time, started = max(tick or 0, handled), previous if busy or tick is None else tick
        started = 0 if started == time else started * 1000
        new = Cursor(self._text, time * 1000, seed, correction.stamp, started, self._workflow.version)
        plan = Transition([unchanged(self._key, found)], [Put(0, self._key, encode(new))])
        if tick is not None and not busy:
            return await commit_tick(kv, self._metrics, plan, self._start(kv, tick, seed), tick)
        advanced = (await kv.txn(*plan)).failed is None
        if advanced and busy and tick is not None:
            note_skipped(self._metrics, self._id(tick), busy, [self._workflow.version])
        return advanced

    async def next_tick(self, kv: Client, since: int) -> int | None:
        """The first tick that no worker has handled, in real time. `since` is as for `run`."""
        stored = await kv.get(self._key)
        cursor = try_decode(Cursor, stored) if stored else None
        return self._schedule.after(self._handled(cursor, kv.time_corrections.real(since * 1000) // 1000)[1])

    def _handled(self, cursor: Cursor | None, since: int) -> tuple[bool, int]:
        """Whether the cursor is of this schedule, and the time up to which ticks start no run."""
        known = cursor is not None and cursor.schedule == self._text
        return known, max(cursor.time // 1000 if cursor else 0, 0 if known else since)

    def _shared_tick(self, cursor: Cursor, now: int) -> int | None:
        """The latest tick that was missed under the cursor's schedule, if this schedule has it too."""
        with suppress(ValueError):
            tick = Schedule(*cursor.schedule.rsplit(" ", 1)).latest(cursor.time // 1000, now)
            return tick if tick and self._schedule.has(tick) else None
        return None

    def _id(self, tick: int) -> str:
        return tick_id(self._workflow.name, tick)

    def _start(self, kv: Client, tick: int, seed: str) -> Transition:
        workflow = self._workflow
        run = tick_run(self._id(tick), workflow.name, workflow.version, seed, tick, now=now_ms(kv))
        return create(origins.noted_in(run, workflow.origin), self._arguments)


class Switch:
    """Switches off the crons of the workflows that this worker serves without one."""

    def __init__(self, kv: Client, catalog: Catalog, retrier: Retrier) -> None:
        self._kv = kv
        self._versions = {name: max(known) for name, known in catalog.items() if known[max(known)].cron is None}
        self._retrier = retrier
        self._changed = asyncio.Event()

    def peers_changed(self) -> None:
        self._changed.set()

    async def serve(self) -> None:
        while self._versions:
            await self._changed.wait()
            self._changed.clear()
            await self._retrier.until_done("switch off a cron", self._reconcile)

    async def _reconcile(self) -> None:
        """A worker that only finishes the runs of an earlier version says nothing about a later version's cron."""
        kv, keys = self._kv, {name: _cursor_key(name) for name in self._versions}
        for name, stored in zip(keys, await kv.get_many(keys.values()), strict=True):
            if not self._cursor(name, stored) or (found := await kv.get_record(keys[name])) is None:
                continue
            workers = await queries.workers(kv)  # after the cursor: see `Cron.advance`
            if (cursor := self._cursor(name, found.value)) and not _may_tick(workers.values(), name):
                off = Put(0, keys[name], encode(replace(cursor, schedule="")))
                if (await kv.txn([unchanged(keys[name], found)], [off])).failed is not None:
                    self._changed.set()

    def _cursor(self, name: str, stored: bytes | None) -> Cursor | None:
        """None unless this worker could switch it off."""
        cursor = try_decode(Cursor, stored) if stored else None
        return cursor if cursor and cursor.schedule and cursor.version <= self._versions[name] else None


def _may_tick(workers: Iterable[WorkerInfo], name: str) -> bool:
    return any(name in (info.workflows if info.crons is None else info.crons) for info in workers)


def _cursor_key(workflow: str) -> bytes:
    return ROOT + b"cron/" + escape_name(workflow)


async def commit_tick(kv: Client, metrics: WorkerMetrics, advance: Transition, start: Transition, tick: int) -> bool:
    """Advance a schedule together with the start of its run, or alone if a user has started a run with that id.

    False if the schedule has changed meanwhile.
    """
    if (await kv.txn(*(advance | start))).failed is None:
        metrics.cron_runs.inc()
        metrics.cron_delay.observe(max(0, kv.real_time() - tick))
        return True
    return (await kv.txn(*advance)).failed is None


async def unfinished(kv: Client, run_id: str) -> Run | None:
    stored = await find_readable(kv, run_id)
    return stored.run if stored and stored.run.status not in FINISHED else None


def note_skipped(metrics: WorkerMetrics, run_id: str, busy: Run, versions: Container[int]) -> None:
    metrics.cron_skipped.inc()
    needs = "" if busy.version in versions else f", and needs a worker of version {busy.version}"
    log.warning("run %r was skipped, because run %r is %s%s", run_id, busy.id, busy.status, needs)
