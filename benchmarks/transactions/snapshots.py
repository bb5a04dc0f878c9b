"""How long a snapshot of many shards pauses writers."""

from __future__ import annotations

import asyncio
import statistics

from benchmarks.transactions.run import Run, milliseconds
from kvstore.client import Client


async def pause(run: Run) -> None:
    keys = [f"{number:04}" for number in range(run.sizes.shards)]
    written = [keys[0], keys[len(keys) // 2], keys[-1]]
    async with run.keyspace(keys[1:]) as kv:
        for _ in range(run.sizes.rounds):
            put = statistics.median([await milliseconds(kv.put(keys[0], "x")) for _ in range(run.sizes.samples)])
            longest = statistics.median([await _longest_put(kv, written) for _ in range(run.sizes.snapshots)])
            figures = {
                "Unloaded put, ms": put,
                f"Snapshot of {len(keys)} shards: longest put, ms": longest,
                "Snapshot: longest put / unloaded put": longest / put,
            }
            run.report.add("kvstore", figures)


async def _longest_put(kv: Client, keys: list[str]) -> float:
    times: list[float] = []

    async def take() -> None:
        async with kv.snapshot() as view:
            await view.get(keys[0])

    async def write(key: str) -> None:
        while not snapshot.done():
            times.append(await milliseconds(kv.put(key, "x")))

    snapshot = asyncio.create_task(take())
    await asyncio.gather(snapshot, *map(write, keys))
    return max(times)
