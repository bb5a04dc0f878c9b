"""Counts the runs that are paused or wait for a limit. The work does not depend on how many other runs there are.

Invariant: while the `PAUSED_INDEXED` key exists, every paused run has its key in the index. Workers before 0.5.0 write
           no such keys, so the marker is removed when one is seen, and restored once the index has been completed.
Invariant: a key may be left behind in a step's line, and by an older client in the index. The first ones are therefore
           checked against their records, and workers delete those that fail.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import NamedTuple, Protocol

from kvstore.operations import Compare, Delete, Item, Page, Put
from kvstore.runs import keys, queries
from kvstore.runs.gates import Gate, may_wait_for_step
from kvstore.runs.keys import PARTITIONS, PAUSED_INDEXED, ROOT, STEPS, RunKeys, prefix_end
from kvstore.runs.limits import LIST_RUNS_MAX
from kvstore.runs.records import Run, try_decode
from kvstore.runs.store import Store
from kvstore.runs.transitions import Stored

CHECKS_MAX = 64  # per partition
PAGE_KEYS = 1_000


class KeyStore(Store, Protocol):
    async def scan_page(
        self, *, start: bytes, end: bytes, limit: int, reverse: bool, keys_only: bool = False
    ) -> Page: ...


class Census(NamedTuple):
    paused: Counter[str] | None  # by workflow. None while the index is incomplete
    at_gates: Counter[str]  # by workflow
    at_steps: Counter[str]  # by step


async def take(store: KeyStore, *, repair: bool = False) -> Census:
    """It is no snapshot. `repair` deletes the keys that are left behind, and needs a write grant."""
    paused, at_gates, at_steps = Counter[str](), Counter[str](), Counter[str]()

    async def count(partition: int) -> None:
        checks = 0
        async for page in _pages(store, keys.paused_prefix(partition)):
            first, checks = page[: max(CHECKS_MAX - checks, 0)], checks + len(page)
            valid = await asyncio.gather(*(_is_paused(store, item, repair=repair) for item in first))
            counted = [item for item, one in zip(first, valid, strict=True) if one] + page[len(first) :]
            paused.update(filter(None, (keys.unescape(item.key.split(b"/")[3]) for item in counted)))
        gate = None
        async for page in _pages(store, b"%s%02d/limit/" % (ROOT, partition)):
            for item in page:
                gate = gate if gate and item.key.startswith(gate.prefix) else Gate.of_key(item.key)
                if gate and item.key.startswith(gate.waiters):
                    at_gates[gate.name] += 1

    indexed = await store.get_record(PAUSED_INDEXED)
    await asyncio.gather(*map(count, range(PARTITIONS)))
    checks = PARTITIONS * CHECKS_MAX
    async for page in _pages(store, STEPS):
        places = [(item, step) for item in page if (step := keys.step_in_line(item.key))]
        valid = await asyncio.gather(*(_is_in_line(store, *one, repair=repair) for one in places[:checks]))
        checks -= len(valid)
        at_steps.update(step for at, (_, step) in enumerate(places) if at >= len(valid) or valid[at])
    return Census(paused if indexed else None, at_gates, at_steps)


async def complete_index(store: Store) -> None:
    """Call this while no worker before 0.5.0 is registered."""
    if await store.get_record(PAUSED_INDEXED):
        return
    cursor = None
    while True:
        page = await queries.list_runs(store, status="paused", limit=LIST_RUNS_MAX, cursor=cursor)
        for info in page.runs:
            found = await store.get_record(RunKeys(info.id).record)
            if found and (run := try_decode(Run, found.value)) and run.status == "paused":
                key = RunKeys(run.id).paused(run.name)
                await store.txn([Stored(run, found.value).unchanged()], [Put(0, key, b"")], [])
        if (cursor := page.cursor) is None:
            break
    await store.txn([], [Put(0, PAUSED_INDEXED, b"")], [])


async def _pages(store: KeyStore, prefix: bytes) -> AsyncIterator[list[Item]]:
    cursor: bytes | None = prefix
    while cursor is not None:
        page = await store.scan_page(
            start=cursor, end=prefix_end(prefix), limit=PAGE_KEYS, reverse=False, keys_only=True
        )
        cursor = page.cursor
        yield list(page.items)


async def _is_paused(store: Store, item: Item, *, repair: bool) -> bool:
    run_id = keys.unescape(item.key.rpartition(b"/")[2])
    found = await store.get_record(RunKeys(run_id).record) if run_id else None
    run = try_decode(Run, found.value) if found else None
    if run is not None and run.status == "paused" and RunKeys(run.id).paused(run.name) == item.key:
        return True
    if repair and run_id:
        unchanged = Compare(RunKeys(run_id).record, "mod_revision", "==", found.mod_revision if found else 0)
        await store.txn([unchanged], [Delete(0, item.key)], [])
    return False


async def _is_in_line(store: Store, place: Item, step: str, *, repair: bool) -> bool:
    run_id = keys.unescape(place.key.rpartition(b"/")[2])
    found = await store.get_record(RunKeys(run_id).record) if run_id else None
    waits = may_wait_for_step(try_decode(Run, found.value) if found else None, step)
    if repair and not waits:
        await store.txn([Compare(place.key, "mod_revision", "==", place.mod_revision)], [Delete(0, place.key)], [])
    return waits
