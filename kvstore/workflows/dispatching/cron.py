"""Starts the runs of a workflow that has a cron schedule.

A run's id is NAME@TICK, with the tick in UTC. Runs may overlap. Of the ticks that pass while no worker is up, only the
latest starts a run. A new or changed schedule has no missed ticks.

Invariant: a tick starts at most one run, even if that run is deleted: the run is created in the transaction that
           advances `workflows/cron/NAME`, and the time stored there never decreases. The exception is a
           correction of the store's time, since wrong clocks may have advanced it by years.
Invariant: a run's nonce follows from its tick and the cursor's seed. A tick that starts again after a restore therefore
           has its former idempotency keys, and shares none with the same schedule in an unrelated keyspace or cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from kvstore.client import Client, Compare, Put
from kvstore.runs.keys import ROOT, escape_name
from kvstore.runs.records import Record, Time, encode, try_decode
from kvstore.runs.transitions import Plan, create, new_run
from kvstore.workflows.cron_schedule import Schedule
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.worker_tasks import now_ms, timer_seconds


class Cursor(Record, frozen=True):
    schedule: str
    time: Time  # the ticks up to here have been handled
    seed: str = ""  # random; workers before 0.5.0 drop it
    corrected: int = 0  # the stamp of the last correction that its writer knew; likewise


class Cron:
    """Raises PayloadError if the workflow requires arguments."""

    def __init__(self, workflow: Workflow[..., Any], on_start: Callable[[], object]) -> None:
        assert workflow.cron is not None
        self._workflow = workflow
        self._on_start = on_start
        self._schedule = Schedule(workflow.cron, workflow.timezone)
        self._text = f"{workflow.cron} {workflow.timezone}"
        self._arguments = workflow.signature.encode_arguments(())
        self._key = ROOT + b"cron/" + escape_name(workflow.name)

    async def run(self, kv: Client, since: int) -> None:
        """`since` is the store's time when this worker joined, in seconds. After an unknown outcome, call again."""
        while True:
            now = int(kv.real_time())
            if not await self.advance(kv, kv.time_corrections.real(since * 1000) // 1000, now):
                continue
            if (tick := self._schedule.after(now)) is None:
                return
            await asyncio.sleep(timer_seconds(tick - kv.real_time()))

    async def advance(self, kv: Client, since: int, now: int) -> bool:
        """Handle the ticks up to `now`. False if another worker changed the cursor meanwhile."""
        correction = kv.time_corrections.last  # as of `now`
        found = await kv.get_record(self._key)
        cursor = try_decode(Cursor, found.value) if found else None
        if cursor and cursor.corrected > correction.stamp:  # `now` may be hours off until this worker learns of it
            return True
        if cursor and cursor.corrected < correction.stamp:
            cursor = replace(cursor, time=min(cursor.time, correction.time_ms))
        known = cursor is not None and cursor.schedule == self._text
        handled = max(cursor.time // 1000 if cursor else 0, 0 if known else since)
        tick = self._schedule.latest(handled, now)
        seed = cursor.seed if cursor else ""
        if tick is None and known and seed:
            return True
        seed = seed or kv.random.randbytes(8).hex()
        plan = Plan(
            [Compare(self._key, "mod_revision", "==", found.mod_revision if found else 0)],
            [Put(0, self._key, encode(Cursor(self._text, (tick or handled) * 1000, seed, correction.stamp)))],
        )
        if tick is not None and (await kv.txn(*(plan | self._start(kv, tick, seed)))).failed is None:
            self._on_start()
            return True
        return (await kv.txn(*plan)).failed is None  # also if a user has started a run with the tick's id

    def _start(self, kv: Client, tick: int, seed: str) -> Plan:
        name, version = self._workflow.name, self._workflow.version
        run_id = f"{name}@{datetime.fromtimestamp(tick, UTC):%Y-%m-%dT%H:%M:%SZ}"
        nonce = hashlib.sha256(f"{seed}/{tick}".encode()).hexdigest()[:16]
        run = new_run(run_id, name, nonce=nonce, now=now_ms(kv), version=version)
        return create(run, self._arguments)
