"""Keyspace deletion on simulated nodes, racing with founding, splits, merges, moves and crashes chosen by a seed."""

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import Callable
from typing import Any

import pytest

from jepsen.sim import swarm
from jepsen.sim.cluster import ADMINISTRATION, SimCluster, until
from jepsen.sim.loop import VirtualLoop
from jepsen.sim.wire import SimConnector
from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.base.shards import keyspace_range
from kvstore.client import Client

NUMBER = 2  # of the keyspace that is deleted


class Scenario:
    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self.cluster = cluster
        self.rng = rng

    def client(self) -> Client:
        connector = SimConnector(self.cluster.network)
        return Client(self.cluster.addresses, keyspace="shop", connector=connector, rng=self.rng, timeout=60)

    async def call(self, work: Callable[[Any], Any]) -> str:
        await until(lambda: None if self.cluster.serving else "no node is up", seconds=60)
        name = self.rng.choice(self.cluster.serving)
        return await self.cluster.administer(name, work(self.cluster.machines[name].node.admin))

    async def retry(self, work: Callable[[Any], Any]) -> None:
        async with asyncio.timeout(120):
            while await self.call(work) not in ("done", "refused NOT_FOUND"):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    async def split_and_merge(self, delay: float) -> None:
        await asyncio.sleep(delay)
        shards = [shard for shard in self.cluster.shards() if shard != DEFAULT_SHARD]
        if shards:
            shard, node = self.rng.choice(shards), self.rng.choice(self.cluster.names)
            changes = [
                lambda admin: admin.split(shard, None),
                lambda admin: admin.merge(shard),
                lambda admin: admin.add_replica(shard, node),
                lambda admin: admin.remove_replica(shard, node),
                lambda admin: admin.check_consistency(shard),
            ]
            await self.call(self.rng.choices(changes, (3, 3, 3, 1, 1))[0])

    async def crash(self, delay: float) -> None:
        await asyncio.sleep(delay)
        name = self.rng.choice(self.cluster.names)
        self.cluster.kill(name)
        await asyncio.sleep(self.rng.choice((0.05, 1, 5)))
        self.cluster.start(name)

    async def delete(self, delay: float) -> None:
        await asyncio.sleep(delay)
        await self.retry(lambda admin: admin.keyspaces.delete("shop"))

    def leftover(self) -> str | None:
        assert not self.cluster.crashes
        for name, machine in self.cluster.machines.items():
            node = machine.node
            if not machine.serves or NUMBER not in node.multiraft.environment.deleted_keyspaces:
                return f"{name} has not learned of the deletion"
            log, store = node.multiraft.environment.log_store, node.multiraft.environment.state_store
            found = {
                "replicas": set(node.multiraft.core.replicas),
                "logs": {group for group, identity in log.groups().items() if not identity.tombstone},
                "state": {*store.shards(), *store.incomplete()},
                "hints": {hint.id for hint in node.gossip.hints.table()},
                "keys": {key for key, _ in store.page(*keyspace_range(NUMBER), limit=1, bytes_max=1, reverse=False)[0]},
            }
            with contextlib.suppress(KVError):
                found["view"] = set(node.admin.placement.placement_service.driver.view.shards)
            for kind, groups in found.items():
                if left := groups - {META_SHARD, DEFAULT_SHARD}:
                    return f"{name} has {kind} {left}"
        return None

    async def race_with_founding(self) -> None:
        await asyncio.sleep(5)
        creating = asyncio.ensure_future(self.call(lambda admin: admin.keyspaces.create("shop", 3)))
        nodes = [machine.node for machine in self.cluster.machines.values()]
        async with asyncio.timeout(60):
            while not any("shop" in node.admin.known_keyspaces.numbers() for node in nodes):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        self.cluster.kill(self.cluster.leader(META_SHARD))
        self.cluster.kill(*[name for name in self.cluster.names if self.rng.random() < 0.3])
        for task in asyncio.all_tasks():
            if task.get_name() == ADMINISTRATION:  # a retry would create a second keyspace
                task.cancel()
        self.cluster.start(*self.cluster.names)
        await asyncio.gather(creating, self.delete(self.rng.uniform(0, 3)))

    async def race_with_reshaping(self) -> None:
        rng = self.rng
        factor = rng.choice((1, 3, 3))
        await self.retry(lambda admin: admin.keyspaces.create("shop", factor))
        async with self.client() as client:
            await asyncio.gather(*(client.put(f"{n:03}", b"x" * 500) for n in range(100)))
            (route,) = await client.routes()
        for key in (b"075", b"050", b"025"):
            await self.call(lambda admin, key=key: admin.split(route.id, key))
        span = rng.choice((0.03, 0.2, 2))
        await asyncio.gather(
            *(self.split_and_merge(rng.uniform(0, 1.5 * span)) for _ in range(10)),
            *(self.crash(rng.uniform(0, 2 * span + 0.2)) for _ in range(rng.randrange(4))),
            self.delete(span),
        )

    async def run(self) -> None:
        await self.cluster.begin()
        await (self.race_with_reshaping() if self.cluster.swarm.seed % 4 else self.race_with_founding())
        await until(self.leftover, seconds=60)
        self.cluster.kill(*self.cluster.names)
        await self.cluster.begin()
        await until(self.leftover, seconds=60)
        await self.retry(lambda admin: admin.keyspaces.create("shop", None))
        async with self.client() as client:
            await client.put("new", b"")
            assert [item.key async for item in client.scan()] == [b"new"]
        assert not self.cluster.crashes


@pytest.mark.parametrize("seed", range(6))
def test_nothing_remains_of_a_deleted_keyspace(seed: int) -> None:
    loop = VirtualLoop()
    options = dataclasses.replace(swarm.draw(seed, ("register",), ()), nodes=4)
    try:
        loop.run_until_complete(Scenario(SimCluster(loop, options, random.Random(seed)), random.Random(seed)).run())
        assert not loop.complaints, loop.complaints
    finally:
        loop.end()
