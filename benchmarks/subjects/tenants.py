"""One worker for hundreds of keyspaces: its memory, its cost while they are idle, and how they share it."""

import asyncio
import statistics
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks import clusters
from benchmarks.apps.tenant_flows import NAMES
from benchmarks.load import cpu_seconds
from benchmarks.processes import memory_mib
from benchmarks.report import Table
from benchmarks.run import ROOT, Run
from kvstore.client import Client
from kvstore.runs import queries
from kvstore.workflows import Workflows

RESULT_SECONDS = 600
STEP_SECONDS = 0.1
STARTS_MAX = 200  # at a time


async def measure(run: Run) -> list[Table]:
    table = Table(["One worker with ten workflows", "Figure"])
    async with clusters.kvstore(run) as cluster, cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        tenants = [await kv.create_keyspace(f"tenant-{number}") for number in range(run.size(200, 4))]
        async with _worker(cluster.endpoints) as worker:
            await _all_active(table, tenants, worker)
            await _all_idle(run, table, tenants, worker)
            await _beside_backlogs(run, table, tenants)
    return [table]


@asynccontextmanager
async def _worker(endpoints: list[str]) -> AsyncIterator[int]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", "from kvstore.cli.main import kvstore; kvstore()", "worker"),
        *("benchmarks.apps.tenant_flows", "--keyspace=tenant-*", f"--endpoints={','.join(endpoints)}"),
        *("--log-level=warning", "--shutdown-timeout=0s"),
        cwd=ROOT,
    )
    try:
        yield process.pid
    finally:
        process.terminate()
        await process.wait()


def _family(worker: int) -> list[int]:
    return [
        worker,
        *(
            int(one)
            for task in Path(f"/proc/{worker}/task").iterdir()
            for one in (task / "children").read_text().split()
        ),
    ]


async def _execute(kv: Client, name: str, seconds: float, records: bool = False) -> float:
    """Returns the time at which the run's first step began."""
    runs = Workflows(kv)
    began: float = await runs.result(await runs.start(name, seconds, records), timeout=RESULT_SECONDS)
    return began


async def _all_active(table: Table, tenants: list[Client], worker: int) -> None:
    """Each tenant executes each workflow, with a plain step that uses the store."""
    for name in NAMES:
        await asyncio.gather(*(_execute(one, name, 0, records=True) for one in tenants))
    memory = memory_mib(_family(worker))
    if not all(await asyncio.gather(*map(queries.workers, tenants))):
        raise RuntimeError("the worker has already left a tenant")
    table.add(f"Memory with {len(tenants)} active tenants, its child included", f"{memory:.0f} MiB")


async def _all_idle(run: Run, table: Table, tenants: list[Client], worker: int) -> None:
    while any(await asyncio.gather(*map(queries.workers, tenants))):  # noqa: ASYNC110
        await asyncio.sleep(5)
    seconds, before = run.size(30, 1), cpu_seconds(_family(worker))
    await asyncio.sleep(seconds)
    table.add("CPU while all are idle", f"{(cpu_seconds(_family(worker)) - before) / seconds:.1%} of a core")
    delays = []
    for one in tenants[-run.size(20, 2) :]:
        sent = time.time()
        delays.append(await _execute(one, NAMES[0], 0) - sent)
        await asyncio.sleep(0.5)
    figure = f"{statistics.median(delays) * 1000:.0f} / {max(delays) * 1000:.0f} ms"
    table.add("From a start in an idle tenant to its first step, median / longest", figure)


async def _beside_backlogs(run: Run, table: Table, tenants: list[Client]) -> None:
    quiet, count, samples = tenants[0], run.size(10_000, 300), run.size(15, 1)
    alone = await _median(quiet, samples)
    table.add(f"A run with one step of {STEP_SECONDS * 1000:.0f} ms, alone", f"{alone * 1000:.0f} ms")
    for busy, seconds, kind in ((tenants[1], 0, "return at once"), (tenants[2], 2, "wait 2 s")):
        runs = Workflows(busy)
        due_at = time.monotonic() + count / 1_000  # so that all are queued before the first is claimed
        for _ in range(count // STARTS_MAX):
            delay = max(due_at - time.monotonic(), 0)
            await asyncio.gather(*(runs.start(NAMES[0], seconds, delay=delay) for _ in range(STARTS_MAX)))
            await _execute(quiet, NAMES[0], 0)  # it stays active
        await asyncio.sleep(max(due_at - time.monotonic(), 0) + run.size(1, 0))
        beside = await _median(quiet, samples)
        if run.size(1, 0) and not await runs.list(status="pending", limit=1):
            raise RuntimeError("the backlog has ended before the last sample")
        label = f"The same beside another tenant's {count:,} queued runs, whose steps {kind}"
        table.add(label, f"{beside * 1000:.0f} ms, {beside / alone:.1f} times as long")
        while not seconds and await runs.list(status="pending", limit=1):  # noqa: ASYNC110
            await asyncio.sleep(1)


async def _median(kv: Client, samples: int) -> float:
    durations = []
    for _ in range(samples):
        began = time.perf_counter()
        await _execute(kv, NAMES[0], STEP_SECONDS)
        durations.append(time.perf_counter() - began)
    return statistics.median(durations)
