"""Decides how a failed or paused run continues."""

from __future__ import annotations

from kvstore.base.operations import Delete
from kvstore.base.runs.errors import RunConflict
from kvstore.base.runs.keys import RunKeys
from kvstore.base.runs.records import Entry, decode
from kvstore.base.runs.store import Store, scan
from kvstore.base.runs.transitions import Plan, Stored, move, with_status


async def plan_retry(store: Store, stored: Stored, now: int) -> Plan:
    run, keys = stored.run, RunKeys(stored.run.id)
    if run.status not in ("failed", "paused"):
        raise RunConflict(f"run {run.id!r} is {run.status}: only a failed or paused run can be retried")
    pending = with_status(run, "pending", now, due_at=now, retries=run.retries + 1, retried_at=now, crashes=0)
    plan = Plan([stored.unchanged()], move(run, pending))
    if run.status == "paused":
        return plan
    journal = [decode(Entry, item.value) async for item in scan(store, keys.journal)]
    if undone := [entry for entry in journal if entry.kind == "compensation"]:
        again = [entry for entry in undone if entry.status != "completed"]
        if not again:
            raise RunConflict(f"run {run.id!r} was rolled back by its compensations: start a new run instead")
    else:
        again = [entry for entry in journal if run.error and entry.position == run.error.position]
    return plan | Plan([], [Delete(0, keys.entry(entry.position)) for entry in again])
