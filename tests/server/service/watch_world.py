"""The watch service on shards without Raft, and readers that check what they receive."""

import asyncio
import dataclasses
import random

import pytest

from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.loop import VirtualLoop
from jepsen.sim.wire import dial
from kvstore.wire import stream
from kvstore.wire.events import Tracker


class Reader:
    def __init__(self, connection):
        self.connection = connection
        self.tracker = self.refused = None
        self.frames = []
        self.answered = asyncio.Event()
        self.task = asyncio.ensure_future(self.read())

    async def send(self, frame):
        await self.connection.send(stream.encode([frame]))

    async def read(self):
        while self.refused is None:
            for frame in stream.decode_replies(await self.connection.receive()):
                if isinstance(frame, stream.Watching):
                    self.tracker = Tracker(frame.token)
                elif isinstance(frame, stream.Changes):
                    self.frames.append(self.tracker.take(stream.decode_deltas(frame.deltas)))
                else:
                    self.refused = frame
                self.answered.set()

    @property
    def events(self):
        return [event for frame in self.frames for event in frame]

    def by_key(self):
        assert self.refused is None
        return sorted([(one.key, one.mod_revision) for one in self.events], key=lambda pair: pair[0])


class World:
    def __init__(self, cluster, rng):
        self.cluster = cluster
        self.rng = rng
        self.kv = cluster.client(rng, timeout=30)
        self.readers = []

    async def watch(self, node="n1", start=b"", end=b"", **options):
        connection = await dial(self.cluster.network, self.cluster.machines[node].address)
        await connection.send(stream.encode([stream.Hello(1)]))
        await connection.receive()
        reader = Reader(connection)
        self.readers.append(reader)
        await reader.send(stream.Watch(1, "default", start, end, **options))
        await reader.answered.wait()
        return reader

    async def admin(self, work):
        for _ in range(20):  # the placement driver may be moving the shard
            outcome = await self.cluster.administer("n1", work(self.cluster.machines["n1"].node.admin))
            if outcome == "done":
                return
            await asyncio.sleep(0.1)
        pytest.fail(outcome)

    async def configure(self, **settings):
        await self.admin(lambda admin: admin.tenants.update("default", settings))
        await asyncio.sleep(2)

    def replicas(self):
        return {name: replica for name, replica in self.cluster.replicas() if replica.group == 2}

    async def run(self, scenario):
        await self.cluster.begin()
        await asyncio.sleep(8)
        async with self.kv:
            await scenario(self)
        assert not self.cluster.crashes


def run(scenario, *, nodes, seed=0):
    loop, rng = VirtualLoop(), random.Random(seed)
    calm = {"loss": 0, "latency_seconds": (1e-4, 1e-3), "disk_seconds": (1e-4, 1e-3), "skew_ms": 0}
    timing = {"tick_ms": 50, "heartbeat_ms": 100, "election_ms": 1_000, "read_mode": "index"}
    options = dataclasses.replace(swarm.draw(seed, ("register",), ()), nodes=nodes, **calm, **timing)
    try:
        loop.run_until_complete(World(SimCluster(loop, options, rng), rng).run(scenario))
        assert not loop.complaints, loop.complaints
    finally:
        loop.end()
