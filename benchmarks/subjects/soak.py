"""Where memory and files level off under a light, steady load on a bounded set of keys, with default settings.

Each minute's sample goes to standard error at once, so that an interrupted run still shows something.
"""

import asyncio
import itertools
import random
import re
import sys
import time
from pathlib import Path

from benchmarks import clusters
from benchmarks.load import cpu_seconds, key_of
from benchmarks.processes import memory_mib
from benchmarks.report import Table
from benchmarks.run import Run
from kvstore.base.limits import KIB, MIB
from kvstore.client import Client
from kvstore.storage.directory import LOG, STATE
from kvstore.testing.process_cluster import NodeProcess, ProcessCluster

MINUTES = 125
SHOWN = (1, 5, 10, 15, 30, 45, 60, 75, 90, 105, 120)  # the table's minutes, besides the last
KEYS = 2_000
VALUE_BYTES = KIB
TTL_SECONDS = 30
TICK_SECONDS = 2
PUTS, PUTS_WITH_TTL, DELETES, GETS = 32, 8, 8, 40  # in each tick
FIGURES = ["Anonymous memory, MiB", "RSS, MiB", "Log files, MiB", "State files, MiB"]


async def measure(run: Run) -> list[Table]:
    minutes, minute_seconds = run.size(MINUTES, 2), 0.5 if run.scale == "smoke" else 60
    table = Table(["Minute", *FIGURES])
    async with (
        ProcessCluster(run.new_folder()) as cluster,
        cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv,
        asyncio.TaskGroup() as group,
    ):
        loads = [group.create_task(load(kv)) for load in (_requests, _watch, _lease)]
        began, pids = time.monotonic(), clusters.pids(cluster)
        for minute in range(1, minutes + 1):
            before = cpu_seconds(pids) + time.process_time()
            await asyncio.sleep(began + minute * minute_seconds - time.monotonic())
            cpu = (cpu_seconds(pids) + time.process_time() - before) / minute_seconds
            columns = list(zip(*map(_sample, cluster.nodes.values()), strict=True))
            cells = (" ".join([name, *(f"{one:.1f}" for one in of)]) for name, of in zip(FIGURES, columns, strict=True))
            print(f"Minute {minute}", *cells, f"CPU with the client {cpu:.1%}", sep=" | ", file=sys.stderr, flush=True)
            if minute in SHOWN or minute == minutes:
                table.add(minute, *map(max, columns))
        for load in loads:
            load.cancel()
    return [table]


def _sample(node: NodeProcess) -> tuple[float, float, float, float]:
    resident = re.findall(r"VmRSS:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())
    return memory_mib([node.pid]), int(resident[0]) / KIB, _files_mib(node.data / LOG), _files_mib(node.data / STATE)


def _files_mib(folder: Path) -> float:
    return sum(file.stat().st_blocks * 512 for file in folder.iterdir()) / MIB


async def _requests(kv: Client) -> None:
    rng, began = random.Random(0), time.monotonic()

    def keys(count: int) -> list[bytes]:
        return [key_of(rng.randrange(KEYS)) for _ in range(count)]

    for tick in itertools.count(1):
        await asyncio.gather(
            *(kv.put(key, rng.randbytes(VALUE_BYTES)) for key in keys(PUTS)),
            *(kv.put(key, rng.randbytes(VALUE_BYTES), ttl=TTL_SECONDS) for key in keys(PUTS_WITH_TTL)),
            *map(kv.delete, keys(DELETES)),
            *map(kv.get, keys(GETS)),
        )
        await asyncio.sleep(began + tick * TICK_SECONDS - time.monotonic())


async def _watch(kv: Client) -> None:
    async with kv.watch(prefix=b"") as events:
        async for _ in events:
            pass


async def _lease(kv: Client) -> None:
    while True:
        async with kv.lease(ttl=TTL_SECONDS) as lease:
            await kv.put("holder", "alive", lease=lease)
            await lease.wait_lost()
        print("The lease was lost", file=sys.stderr, flush=True)
