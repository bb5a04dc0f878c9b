"""CPU and memory of clusters that get no requests."""

import asyncio
import sys
from collections.abc import Sequence
from functools import partial

from benchmarks import clusters, etcd
from benchmarks.apps.servers import application
from benchmarks.load import cpu_seconds
from benchmarks.processes import memory_mib
from benchmarks.report import Table
from benchmarks.run import Run
from kvstore.client import Client
from kvstore.runs import store
from kvstore.workflows import Workflows

BATCH_RUNS = 500


async def measure(run: Run) -> list[Table]:
    table = Table(["Three idle nodes with", "CPU, % of a core", "Memory, MiB"])
    shards, keyspaces, sleepers = run.size(500, 4), run.size(100, 2), run.size(2_000, 10)
    groups: dict[str, Sequence[int]] = {}
    async with (
        clusters.both_stores(run) as (empty, other),
        clusters.kvstore(run) as sharded,
        clusters.kvstore(run, etcd=["etcd"]) as tenants,
        clusters.kvstore(run) as sleeping,
        application("kvstore", sys.executable, ",".join(sleeping.endpoints), run.folder) as (worker, _),
    ):
        await clusters.spread(sharded, shards, run.keys)
        for number in range(1, keyspaces):
            await tenants.ask("n1", "PUT", f"/v1/keyspaces/etcd{number}", {"kind": "etcd"})
            await tenants.ask("n1", "PUT", f"/v1/kv/etcd{number}/key", "value")
        await clusters.wait_for(partial(clusters.shards, tenants))
        async with sleeping.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
            await _add_sleepers(kv, sleepers)
        groups["No data"] = clusters.pids(empty)
        groups[f"{shards:,} shards"] = clusters.pids(sharded)
        groups[f"{keyspaces} etcd keyspaces"] = clusters.pids(tenants)
        groups[f"{sleepers:,} sleeping workflows and their worker"] = [*clusters.pids(sleeping), worker.process.pid]
        if other:
            await etcd.leader_of(other.addresses)
            groups["etcd, no data"] = other.pids
        seconds = 2 * run.seconds(writes=True)
        await asyncio.sleep(seconds)  # for flushes and hibernation
        before = {name: cpu_seconds(pids) for name, pids in groups.items()}
        await asyncio.sleep(seconds)
        for name, pids in groups.items():
            table.add(name, f"{100 * (cpu_seconds(pids) - before[name]) / seconds:.1f}", memory_mib(pids))
    return [table]


async def _add_sleepers(kv: Client, count: int) -> None:
    """Return once every run is stored as waiting."""

    async def waiting(ids: list[str]) -> bool:
        records = await asyncio.gather(*(store.require(kv, run_id) for run_id in ids))
        return all(record.run.status == "waiting" for record in records)

    runs = Workflows(kv)
    for first in range(0, count, BATCH_RUNS):
        ids = [f"sleeper-{number}" for number in range(first, min(first + BATCH_RUNS, count))]
        await asyncio.gather(*(runs.start("sleeper", id=run_id) for run_id in ids))
        await clusters.wait_for(partial(waiting, ids))
