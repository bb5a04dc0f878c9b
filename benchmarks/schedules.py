"""Measures what stored schedules cost a worker while none is due: `python -m benchmarks.schedules ENDPOINT`.

It creates and deletes schedules in the default keyspace, so point it at a cluster that holds nothing else.
"""

import argparse
import asyncio
import gc
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from unittest import mock

from kvstore.client import Client
from kvstore.workflows import Worker, Workflows, workflow

CALLS_MAX = 64  # at a time
SETTLE_SECONDS = 4  # for the worker's first reads
REQUESTS = ("get", "get_record", "scan_page", "txn")


@workflow
async def scheduled(number: int) -> None:
    pass


async def idle_cost(endpoint: str, seconds: float) -> str:
    async with Client(endpoint) as kv:
        gc.collect()
        tracemalloc.start()
        async with Worker(kv, [scheduled]):
            await asyncio.sleep(SETTLE_SECONDS)
            gc.collect()
            memory = tracemalloc.get_traced_memory()[0]
            tracemalloc.stop()
            spies = {name: mock.AsyncMock(wraps=getattr(kv, name)) for name in REQUESTS}
            with mock.patch.multiple(kv, **spies):
                began = time.process_time()
                await asyncio.sleep(seconds)
                cpu_ms = (time.process_time() - began) * 1000
            requests, tasks = sum(spy.await_count for spy in spies.values()), len(asyncio.all_tasks())
    return f"{requests} reads and transactions, {cpu_ms:.0f} ms of CPU, {memory // 1024} KiB, {tasks} tasks"


async def measure(endpoint: str, count: int, seconds: float) -> None:
    async def for_each(call: Callable[[int], Awaitable[object]]) -> None:
        for start in range(0, count, CALLS_MAX):
            await asyncio.gather(*map(call, range(start, min(start + CALLS_MAX, count))))

    async with Client(endpoint, timeout=60) as kv:
        runs = Workflows(kv)
        await idle_cost(endpoint, 0)  # the first worker of a process also pays for imports and caches
        print("0 schedules:", await idle_cost(endpoint, seconds))
        await for_each(lambda number: runs.schedule(f"idle/{number}", scheduled, number, cron="0 0 29 2 *"))
        print(f"{count} schedules:", await idle_cost(endpoint, seconds))
        await for_each(lambda number: runs.delete_schedule(f"idle/{number}"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("endpoint")
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=30)
    options = parser.parse_args()
    asyncio.run(measure(options.endpoint, options.count, options.seconds))
