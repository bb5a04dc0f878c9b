"""The sizes of a run, and the keyspace of one part."""

from __future__ import annotations

import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.parts import Report, Rounds
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster, until

TIMEOUT_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class Sizes(Rounds):
    rounds: int = 3
    samples: int = 100  # per latency
    contenders: int = 8
    lock_seconds: float = 1.5
    callers: int = 64
    hot_seconds: float = 6
    leases: int = 10_000
    lease_seconds: float = 10
    shards: int = 64
    snapshots: int = 5


SIZES = {
    "full": Sizes(),
    "smoke": Sizes(
        rounds=1, samples=10, lock_seconds=0.5, callers=4, hot_seconds=0.5, leases=50, lease_seconds=3, shards=4
    ),
}


@dataclass(frozen=True)
class Run:
    cluster: ProcessCluster
    name: str
    sizes: Sizes
    folder: Path
    report: Report

    def client(self) -> Client:
        return self.cluster.client(keyspace=self.name, timeout=TIMEOUT_SECONDS)

    @asynccontextmanager
    async def keyspace(self, splits: Sequence[str] = ()) -> AsyncIterator[Client]:
        """Create the part's keyspace, split at these ascending keys, with leaders on the nodes in turn."""
        await self.cluster.ask("n1", "PUT", f"/v1/keyspaces/{self.name}", {})
        async with self.client() as kv:
            await kv.count()
            shards = [(await kv.routes())[0].id]
            await until(partial(self._replicated, shards[0]))
            for key in splits:
                done = await self.cluster.ask("n1", "POST", f"/v1/shards/{shards[-1]}/split", {"at": key})
                shards.append(done["child"])
            for shard, node in zip(shards, itertools.cycle(self.cluster.nodes)):
                await until(partial(self._transfer, shard, node))
            await kv.count()  # learn the leaders before the measurement
            yield kv

    async def _replicated(self, shard: int) -> bool:
        """A new shard accepts writes before it has all its voters."""
        rows = await self.cluster.ask(await self.cluster.leader(shard), "GET", "/v1/shards")
        roles = [one["role"] for row in rows if row["id"] == shard and not row["joint"] for one in row["replicas"]]
        return roles == ["voter"] * len(self.cluster.nodes)

    async def _transfer(self, shard: int, node: str) -> bool:
        await self.cluster.transfer(node, shard, node)
        return await self.cluster.leader(shard) == node


async def milliseconds(work: Awaitable[object]) -> float:
    began = time.perf_counter()
    await work
    return (time.perf_counter() - began) * 1_000
