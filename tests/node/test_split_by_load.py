"""On real nodes, a hot shard is split where its requests concentrate, and is not split if that would not help.

Clients follow a chosen key distribution, and a low `split_load` makes the placement driver act.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

from kvstore.client import Client
from kvstore.testing import LocalCluster
from tests.node.serving import running

KEYS = 300
BUSY = 285  # first key of the hot range
CALLERS = 8
NEVER = 1_000_000_000


@contextlib.asynccontextmanager
async def load(client: Client, choose: Callable[[], int]) -> AsyncIterator[None]:
    """Continuously read and write the keys that `choose` selects."""

    async def call() -> None:
        while True:
            key = f"k{choose():04d}"
            await client.put(key, b"v")
            await client.get(key)

    tasks = [asyncio.create_task(call()) for _ in range(CALLERS)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        ended = await asyncio.gather(*tasks, return_exceptions=True)
    assert all(isinstance(one, asyncio.CancelledError) for one in ended), ended


async def decided(cluster: LocalCluster) -> dict[str, Any]:
    """Wait for the first load-based split to end, disable further ones, and return its operator."""
    placement = cluster.nodes["n1"].admin.placement
    await placement.set_settings({"split_load": 30, "merge_bytes": 0})
    found: list[dict[str, Any]] = []

    async def ended() -> bool:
        found[:] = [row for row in await placement.operators() if row["kind"] == "split by load"]
        return any(row["state"] != "running" for row in found)

    await cluster.until(ended, seconds=60)
    await placement.set_settings({"split_load": NEVER})
    return found[-1]


async def test_a_busy_end_of_the_keys_is_cut_in_its_own_middle() -> None:
    rng = random.Random(1)
    async with running() as (cluster, _), cluster.client() as client:
        for number in range(KEYS):
            await client.put(f"k{number:04d}", b"v" * 100)
        async with load(client, lambda: rng.randrange(BUSY if rng.random() < 0.9 else 0, KEYS)):
            operator = await decided(cluster)
        assert operator["state"] == "done", operator
        (cut,) = [route.start for route in await client.routes() if route.start]
        assert f"k{BUSY + 2:04d}".encode() < cut < f"k{KEYS - 3:04d}".encode()


async def test_one_hot_key_is_reported_and_not_split() -> None:
    async with running() as (cluster, _), cluster.client() as client:
        for number in range(KEYS):
            await client.put(f"k{number:04d}", b"v" * 100)
        async with load(client, lambda: 150):
            operator = await decided(cluster)
        assert operator["state"] == "failed", operator
        assert "key group 'k0150' receives" in operator["error"]
        assert len(await client.routes()) == 1
