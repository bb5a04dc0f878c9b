"""Moves a 2 GB etcd keyspace, with its history, to a new node while clients write, and verifies every key there.

python -m benchmarks.etcd_api.move
"""

from __future__ import annotations

import asyncio
import random
import time
from pathlib import Path

import uvloop

from benchmarks.command import data_folder, make_parser, tell
from benchmarks.compare.daemon import memory_of
from kvstore.base.limits import MIB
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster, until

KEYS = {"full": 125_000, "smoke": 256}
VALUE_BYTES = 16_000
FILLERS = 128
WRITERS = 16
PAUSE_SECONDS = 0.02  # between one writer's puts
MOVE_SECONDS_MAX = 900


class Data:
    """Each key has one writer at a time, so its last acknowledged write is known."""

    def __init__(self, kv: Client, keys: int) -> None:
        self._kv = kv
        self._versions = [0] * keys
        self._noise = random.Random(0).randbytes(VALUE_BYTES - 16)
        self.latencies: list[float] = []

    def _record(self, number: int) -> tuple[bytes, bytes, int]:
        version = self._versions[number]
        return b"%08d" % number, b"%08d%08d" % (number, version) + self._noise, version

    async def _put(self, number: int) -> None:
        self._versions[number] += 1
        key, value, _ = self._record(number)
        await self._kv.put(key, value)

    async def fill(self, filler: int) -> None:
        for number in range(filler, len(self._versions), FILLERS):
            await self._put(number)

    async def overwrite(self, writer: int, stop: asyncio.Event) -> None:
        rng = random.Random(writer)
        while not stop.is_set():
            began = time.monotonic()
            await self._put(rng.randrange(writer, len(self._versions), WRITERS))
            self.latencies.append(time.monotonic() - began)
            await asyncio.sleep(PAUSE_SECONDS)

    async def verify(self) -> None:
        count = 0
        async for item in self._kv.scan():
            assert (item.key, item.value, item.version) == self._record(count), f"key {count} differs"
            count += 1
        assert count == len(self._versions), f"only {count} keys are left"


async def move(cluster: ProcessCluster, shard: int, source: str) -> int:
    """Drain `source` until n4 has replaced it. Returns the peak anonymous memory of any node."""
    await cluster.ask("n4", "POST", f"/v1/members/{source}/drain")
    wanted = {name: "voter" for name in cluster.nodes if name != source}
    peak = 0
    async with asyncio.timeout(MOVE_SECONDS_MAX):
        while True:
            await asyncio.sleep(0.25)
            peak = max(peak, *(memory_of(node.pid).anonymous for node in cluster.nodes.values()))
            for row in await cluster.get("n4", "/v1/shards") or ():
                if row["id"] == shard and {one["node"]: one["role"] for one in row["replicas"]} == wanted:
                    return peak


async def run(folder: Path, keys: int) -> None:
    async with ProcessCluster(folder) as cluster:
        await cluster.keep_leaders()
        await cluster.ask("n1", "PUT", "/v1/keyspaces/big", {"kind": "etcd"})
        async with cluster.client(keyspace="big", timeout=60) as kv:
            data, stop, began = Data(kv, keys), asyncio.Event(), time.monotonic()
            await asyncio.gather(*map(data.fill, range(FILLERS)))
            tell(f"wrote {keys * VALUE_BYTES / 1e9:.2f} GB in {time.monotonic() - began:.0f} s")
            (shard,) = [route.id for route in await kv.routes()]
            await cluster.joining("n4").start()
            await cluster.wait_ready()
            began = time.monotonic()
            async with asyncio.TaskGroup() as writers:
                for writer in range(WRITERS):
                    writers.create_task(data.overwrite(writer, stop))
                peak = await move(cluster, shard, await cluster.leader(shard))
                stop.set()
            seconds, waits = time.monotonic() - began, sorted(data.latencies)
            tell(f"moved in {seconds:.0f} s; peak anonymous memory of a node: {peak / MIB:.0f} MiB")
            p50, p99, longest = (1_000 * waits[int(part * (len(waits) - 1))] for part in (0.5, 0.99, 1))
            tell(f"{len(waits) / seconds:.0f} puts/s meanwhile: p50 {p50:.0f}, p99 {p99:.0f}, max {longest:.0f} ms")

            async def new_node_leads() -> bool:
                await cluster.ask("n4", "POST", f"/v1/shards/{shard}/transfer", {"node": "n4"})
                return await cluster.leader(shard) == "n4"

            await until(new_node_leads)
            await data.verify()
            assert await cluster.leader(shard) == "n4", "another node served the verification"
            tell(f"verified {keys:,} keys on the new node")


def main() -> None:
    arguments = make_parser(__doc__, scale="full").parse_args()
    with data_folder(arguments.folder) as folder:
        uvloop.run(run(folder, KEYS[arguments.scale]))


if __name__ == "__main__":
    main()
