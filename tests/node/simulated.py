"""Whole simulated nodes with the default timeouts, and faults for them."""

import asyncio
import dataclasses
import functools
import inspect
import random

import msgspec

from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.loop import VirtualLoop
from kvstore.base.errors import Unavailable
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.operations import Get, Put, encode
from kvstore.wire.stream import Mutate

HOUR_MS = 3_600_000


class Nodes:
    def __init__(self, cluster):
        self.cluster = cluster
        self.names = list(cluster.machines)

    def __getitem__(self, name):
        return self.cluster.machines[name].node

    async def on(self, name, work):
        return await self.cluster.machines[name].process.spawn(work(self[name]), "request")

    def but(self, *names):
        return [name for name in self.names if name not in names]

    def leader(self, shard=DEFAULT_SHARD):
        return self.cluster.leader(shard)

    def holders(self, shard=DEFAULT_SHARD):
        return [name for name in self.names if shard in self[name].multiraft.core.replicas]

    def health(self, name):
        return self[name].admin.status()["health"]

    def ailments(self, name):
        return [reason["kind"] for reason in self.health(name)["reasons"]]

    def led_by(self, name):
        return [group for group in self[name].multiraft.core.replicas if self[name].multiraft.leads(group)]

    def cut(self, name, *others):
        ends = [(self.cluster.end_of(name), self.cluster.end_of(other)) for other in others]
        pairs = [*ends, *(pair[::-1] for pair in ends)]
        self.cluster.network.cut(pairs)
        return functools.partial(self.cluster.network.heal, pairs)

    async def put(self, name, value=b"v", *, session=b"", timeout_ms=2_000):
        """Through that node, as REST does."""
        put = Put(1, b"k", value)
        frame = Mutate(0, 0, 0, timeout_ms, session, 0, 0, msgspec.Raw(encode([put])))
        return await self.on(name, lambda node: node.admin._router.send(1, put, frame))

    async def get(self, name, timeout_ms=2_000):
        results = await self.on(
            name, lambda node: node.admin._router.query("default", [Get(0, b"k")], timeout_ms=timeout_ms)
        )
        return results[0][0].value

    async def ready(self, name, *, partial=False):
        try:
            return (await self.on(name, lambda node: node.admin.ready(partial=partial)))["ready"]
        except Unavailable:
            return False

    async def can_stop(self, name):
        progress = await self.on(self.leader(META_SHARD), lambda node: node.admin.placement.drain_progress(name))
        return progress["can_stop"]

    async def create(self, keyspace, through):
        await self.on(through, lambda node: node.admin.keyspaces.create(keyspace, None))

    def delay_output(self, seconds_of):
        """`seconds_of` gives the present delay for a node's name."""
        raft, names = self.cluster.network.raft, {self.cluster.end_of(name): name for name in self.names}
        raft.latency = lambda source, target: 0.001 + (seconds_of(names[source]) if source in names else 0)

    def stall_state(self, name):
        self[name].multiraft.environment.state_store.write_frozen = lambda *_, **__: None


def simulated_nodes(count=3, joining=0, etcd_keyspaces=()):
    """Runs the test on a settled cluster with the default timeouts."""

    def decorate(scenario):
        async def settled(cluster, parameters):
            await cluster.begin()
            for _ in range(joining):
                await cluster.start_until_it_serves(cluster.join(), forget=None)
            await asyncio.sleep(15)
            await scenario(Nodes(cluster), **parameters)

        def test(**parameters):
            options = dataclasses.replace(
                swarm.draw(1, ("register",), ()), nodes=count, latency_seconds=(0.001, 0.002), loss=0.0, skew_ms=0,
                tick_ms=50, heartbeat_ms=100, election_ms=1_000, flush_ms=1_000, read_mode="index",
            )  # fmt: skip
            loop = VirtualLoop()
            try:
                cluster = SimCluster(loop, options, random.Random(1), etcd_keyspaces)
                loop.run_until_complete(settled(cluster, parameters))
                assert cluster.crashes == []
            finally:
                loop.end()

        signature = inspect.signature(scenario)
        test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
        return test

    return decorate
