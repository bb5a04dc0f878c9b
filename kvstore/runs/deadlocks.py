"""Finds a wait for a slot that cannot end, because the slot's holders wait for runs that need a slot themselves.

Invariant: a run counts as stuck only if it waits for nothing but runs that are stuck, and has no timer that is due
           soon. A distant one, such as a timeout of a day, would block the limit until then.
Invariant: the reads are not one snapshot. The caller acts on condition that none of the records has changed.
"""

import math
from typing import NamedTuple

from kvstore.runs.gates import STEP_LABEL, Gate, Policy, policy_key
from kvstore.runs.keys import RunKeys, prefix_end, unescape
from kvstore.runs.records import Entry, Run, try_decode
from kvstore.runs.store import Store, find_readable, scan
from kvstore.runs.transitions import Stored

RUNS_MAX = 100  # each is a condition of one transaction
SOON_MS = 300_000


class Deadlock(NamedTuple):
    waiter: Stored  # a child at the gate that was examined
    runs: list[Stored]  # all that take part, including the waiter


async def find_deadlock(store: Store, gate: Gate, now: int) -> Deadlock | None:
    """None if some run that the gate depends on can still proceed, or if there are too many to examine."""
    runs: dict[str, Stored] = {}
    pending, waiter = await _holders(store, gate), None
    holders: dict[tuple[bytes, int], list[str]] = {}  # by gate and version
    while pending:
        if (run_id := pending.pop()) in runs:
            continue
        if len(runs) == RUNS_MAX or (stored := await find_readable(store, run_id)) is None:
            return None
        runs[run_id], run = stored, stored.run
        if run.ticket is None or run.ticket.state != "waiting":
            awaited = await _children(store, run, now)
        else:
            other = Gate(run.name, run.ticket.gate)
            waiter = waiter or (stored if other.prefix == gate.prefix else None)
            if (place := (other.prefix, run.ticket.version)) not in holders:
                holders[place] = await _holders(store, other, run.ticket.version)
            awaited = holders[place]
        if not awaited:
            return None
        pending += awaited
    return Deadlock(waiter, list(runs.values())) if waiter else None


async def _holders(store: Store, gate: Gate, version: int | None = None) -> list[str]:
    """Empty if a waiter of this version need not wait for a slot."""
    page = await store.scan_page(start=gate.slots, end=prefix_end(gate.slots), limit=RUNS_MAX, reverse=False)
    if version is not None:
        found = await store.get_record(policy_key(gate.name))
        limit = ((found and try_decode(Policy, found.value)) or Policy()).limits.get(version)
        if limit is None or not 0 < limit.concurrency <= len(page.items):
            return []
    holders = [unescape(item.key.removeprefix(gate.slots)) or "" for item in page.items]
    return holders if page.cursor is None and all(holders) else []


async def _children(store: Store, run: Run, now: int) -> list[str]:
    """Empty unless the run waits only for children and distant timers."""
    if run.status != "waiting" or (run.due_at or math.inf) < now + SOON_MS or run.waiting_for.startswith(STEP_LABEL):
        return []
    entries = [try_decode(Entry, item.value) async for item in scan(store, RunKeys(run.id).journal)]
    waits = [entry for entry in entries if entry is None or (entry.status == "waiting" and entry.kind != "sleep")]
    children = [entry.ref for entry in waits if entry and entry.kind == "child"]
    return children if len(children) == len(waits) else []
