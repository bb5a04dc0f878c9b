"""The memory and idle CPU of a worker and the nodes, before and after many runs begin a 30-day sleep."""

from __future__ import annotations

import asyncio
import sys
from functools import partial

from benchmarks.compare.daemon import memory_of, usage_of
from benchmarks.compare.page import table
from benchmarks.workflows.processes import application
from kvstore.client import Client
from kvstore.runs import store
from kvstore.testing.process_cluster import ProcessCluster, until
from kvstore.workflows import Workflows

BATCH_RUNS = 1000
BATCH_SECONDS_MAX = 120.0
COLUMNS = [">Sleeping runs", ">Worker RSS, MiB", ">Worker CPU", ">CPU of three nodes", ">Shards"]


async def measure(cluster: ProcessCluster, count: int, *, seconds: float) -> str:
    async with application("kvstore", sys.executable, ",".join(cluster.endpoints), cluster.folder) as (worker, _):
        rows, asleep = [], 0
        # The middle row separates the worker's bounded buffers from any cost per run.
        for total in sorted({0, count // 10, count}):
            await add_sleepers(cluster, range(asleep, total))
            asleep = total
            await asyncio.sleep(seconds)  # for flushes and splits
            rows.append([f"{total:,}", *await idle_cost(cluster, worker.process.pid, seconds)])
            print(*rows[-1], file=sys.stderr)
        await worker.load(1, 0)  # the idle worker must still execute runs
    return table(COLUMNS, rows)


async def add_sleepers(cluster: ProcessCluster, numbers: range) -> None:
    """Return once every new run is stored as waiting."""
    async with cluster.client(timeout=BATCH_SECONDS_MAX) as kv:
        runs = Workflows(kv)
        for first in range(0, len(numbers), BATCH_RUNS):
            ids = [f"sleeper-{number}" for number in numbers[first : first + BATCH_RUNS]]
            await asyncio.gather(*(runs.start("sleeper", id=run_id) for run_id in ids))
            for checked in (ids[-1:], ids):  # polling only the last run is cheaper
                await until(partial(all_waiting, kv, checked), seconds=BATCH_SECONDS_MAX)


async def all_waiting(kv: Client, ids: list[str]) -> bool:
    records = await asyncio.gather(*(store.require(kv, run_id) for run_id in ids))
    return all(record.run.status == "waiting" for record in records)


async def idle_cost(cluster: ProcessCluster, worker: int, seconds: float) -> list[str]:
    groups = [[worker], [node.pid for node in cluster.nodes.values()]]
    before = [usage_of(pids) for pids in groups]
    await asyncio.sleep(seconds)
    shares = [f"{usage_of(pids).since(used).cpu / seconds:.1%}" for pids, used in zip(groups, before, strict=True)]
    shards = await cluster.ask("n1", "GET", "/v1/shards")
    return [f"{memory_of(worker).resident / 2**20:.1f}", *shares, str(len(shards))]
