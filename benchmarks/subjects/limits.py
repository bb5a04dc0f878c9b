"""CPU and memory while workflow runs wait for a concurrency or rate limit."""

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from functools import partial

from benchmarks import clusters
from benchmarks.apps.servers import application
from benchmarks.load import cpu_seconds
from benchmarks.processes import memory_mib
from benchmarks.report import MISSING, Table
from benchmarks.run import Run
from kvstore.client import Client
from kvstore.runs import gates, keys, store
from kvstore.workflows import Workflows

BATCH_RUNS = 500
BATCHES = 2  # at a time: one keeps the worker busy while the other is checked


async def measure(run: Run) -> list[Table]:
    table = Table(
        ["Waiting runs", "Worker CPU, % of a core", "CPU of three nodes, %", "Worker memory, MiB", "Queued runs/s"]
    )
    waiting, many = run.size(100_000, 40), run.size(10_000, 4)
    groups: dict[str, tuple[list[int], list[int]]] = {}
    rates: dict[str, float] = {}
    async with AsyncExitStack() as stack:
        for label, name, key_count in (
            (f"{waiting:,} for a slot of one key", "exclusive", 1),
            (f"{waiting:,} for the rates of {many:,} keys", "monthly", many),
            ("None", "exclusive", 0),  # last, so that it takes no CPU from the queueing
        ):
            cluster = await stack.enter_async_context(clusters.kvstore(run))
            starting = application("limited", sys.executable, ",".join(cluster.endpoints), run.new_folder())
            worker, _ = await stack.enter_async_context(starting)
            groups[label] = [worker.process.pid], clusters.pids(cluster)
            if key_count:
                async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
                    rates[label] = await _queue(kv, name, key_count, waiting)
                await clusters.flush(cluster)
        seconds = 2 * run.seconds(writes=True)
        await asyncio.sleep(seconds)  # for hibernation
        before = {label: [cpu_seconds(pids) for pids in pair] for label, pair in groups.items()}
        await asyncio.sleep(seconds)
        for label in "None", *rates:
            used = [cpu_seconds(pids) - earlier for pids, earlier in zip(groups[label], before[label], strict=True)]
            percents = [f"{100 * one / seconds:.1f}" for one in used]
            table.add(label, *percents, memory_mib(groups[label][0]), rates.get(label, MISSING))
    return [table]


async def _queue(kv: Client, name: str, key_count: int, waiting: int) -> float:
    """Return the runs per second, once all but one of each key are waiting."""

    async def arrived(ids: list[str]) -> bool:
        records = await asyncio.gather(*(store.require(kv, run_id) for run_id in ids))
        ids[:] = [one for one, record in zip(ids, records, strict=True) if not (record.run.ticket or record.run.claims)]
        return not ids

    async def settled() -> bool:
        prefixes = [gates.gates_prefix(partition, name) for partition in range(keys.PARTITIONS)]
        stored = [item.key for prefix in prefixes async for item in kv.scan(prefix=prefix, keys_only=True)]
        return sum(b"/wait/" in key for key in stored) == waiting

    async def start_batches() -> None:
        for first in firsts:
            numbers = range(first, min(first + BATCH_RUNS, count))
            ids = await asyncio.gather(*(runs.start(name, one % key_count, id=f"run-{one}") for one in numbers))
            await clusters.wait_for(partial(arrived, ids))

    runs, count, began = Workflows(kv), waiting + key_count, time.perf_counter()
    firsts = iter(range(0, count, BATCH_RUNS))
    await asyncio.gather(*(start_batches() for _ in range(BATCHES)))
    rate = count / (time.perf_counter() - began)
    await clusters.wait_for(settled)
    return rate
