"""CPU and memory while workflow runs wait for a concurrency or rate limit."""

from __future__ import annotations

import asyncio
import sys
import time
from functools import partial

from benchmarks import clusters
from benchmarks.apps.servers import application
from benchmarks.load import cpu_seconds
from benchmarks.processes import memory_mib
from benchmarks.report import Table
from benchmarks.run import Run
from kvstore.client import Client
from kvstore.runs import gates, keys, store
from kvstore.workflows import Workflows

BATCH_RUNS = 500


async def measure(run: Run) -> list[Table]:
    table = Table(
        ["Waiting runs", "Worker CPU, % of a core", "CPU of three nodes, %", "Worker memory, MiB", "Queued runs/s"]
    )
    waiting, many = run.size(100_000, 40), run.size(10_000, 4)
    for label, name, key_count in (
        ("None", "exclusive", 0),
        (f"{waiting:,} for a slot of one key", "exclusive", 1),
        (f"{waiting:,} for the rates of {many:,} keys", "monthly", many),
    ):
        async with (
            clusters.kvstore(run) as cluster,
            application("limited", sys.executable, ",".join(cluster.endpoints), run.folder) as (worker, _),
        ):
            rate = None
            if key_count:
                async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
                    rate = await _queue(kv, name, key_count, waiting)
            seconds, groups = 2 * run.seconds(writes=True), ([worker.process.pid], clusters.pids(cluster))
            await asyncio.sleep(seconds)  # for flushes and hibernation
            before = [cpu_seconds(pids) for pids in groups]
            await asyncio.sleep(seconds)
            used = [cpu_seconds(pids) - earlier for pids, earlier in zip(groups, before, strict=True)]
            table.add(label, *(f"{100 * one / seconds:.1f}" for one in used), memory_mib(groups[0]), rate or "–")
    return [table]


async def _queue(kv: Client, name: str, key_count: int, waiting: int) -> float:
    """Return the runs per second, once all but one of each key are waiting."""

    async def arrived(ids: list[str]) -> bool:
        records = await asyncio.gather(*(store.require(kv, run_id) for run_id in ids))
        return all(record.run.ticket or record.run.claims for record in records)

    async def settled() -> bool:
        prefixes = [gates.gates_prefix(partition, name) for partition in range(keys.PARTITIONS)]
        stored = [item.key for prefix in prefixes async for item in kv.scan(prefix=prefix, keys_only=True)]
        return sum(b"/wait/" in key for key in stored) == waiting

    runs, count, began = Workflows(kv), waiting + key_count, time.perf_counter()
    for first in range(0, count, BATCH_RUNS):
        numbers = range(first, min(first + BATCH_RUNS, count))
        ids = await asyncio.gather(*(runs.start(name, number % key_count, id=f"run-{number}") for number in numbers))
        await clusters.wait_for(partial(arrived, ids))
    rate = count / (time.perf_counter() - began)
    await clusters.wait_for(settled)
    return rate
