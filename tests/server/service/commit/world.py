"""Simulated nodes whose commits can be held at any step."""

import asyncio
import dataclasses
import random

import msgspec
import pytest

from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.loop import VirtualLoop
from jepsen.sim.wire import dial
from kvstore.base.errors import KVError
from kvstore.node import Node
from kvstore.operations import Get, encode, first_key
from kvstore.server.router.router import ShardRouter
from kvstore.wire import stream


class Hold:
    """Stops the first matching step, before it is sent or after its response has arrived."""

    def __init__(self, when, kind, key=None):
        self.step, self.key = (when, kind), key
        self.reached, self.released = asyncio.Event(), asyncio.Event()
        self.error = None  # raised on release

    async def at(self, when, operation):
        if (
            self.step == (when, type(operation))
            and self.key in (None, first_key(operation))
            and not self.reached.is_set()
        ):
            self.reached.set()
            await self.released.wait()
            if self.error is not None:
                raise self.error


class Steps:
    """Records what the nodes send to shards, and each node's service."""

    def __init__(self, patch):
        self.services, self.sent, self.hold = {}, [], Hold("never", None)
        make_service, send = Node._make_service, ShardRouter.send

        def recording(node, *arguments):
            self.services[node.name] = make_service(node, *arguments)
            return self.services[node.name]

        async def holding(router, keyspace, operation, *arguments, **options):
            await self.hold.at("before", operation)
            answer = await send(router, keyspace, operation, *arguments, **options)
            self.sent.append(type(operation))
            await self.hold.at("after", operation)
            return answer

        patch.setattr(Node, "_make_service", recording)
        patch.setattr(ShardRouter, "send", holding)


class World(Steps):
    def __init__(self, patch, cluster, rng):
        super().__init__(patch)
        self.cluster, self.rng = cluster, rng

    def limit_calls(self, calls):
        """Lower handlers.CALLS_MAX on the running nodes."""
        for service in self.services.values():
            service._handlers._calls.total = service._handlers._calls.reserve.total = calls

    def spawn(self, node, work):
        return self.cluster.machines[node].process.spawn(work, "request")

    def execute(self, operation, node=None, *, timeout_ms=10_000, **options):
        """A task with the result or the KVError."""
        node = node or self.cluster.serving[0]

        async def work():
            try:
                return (await self.services[node].execute("default", [operation], timeout_ms=timeout_ms, **options))[0]
            except KVError as error:
                return error

        return self.spawn(node, work())

    async def get(self, *keys):
        node = self.cluster.serving[0]
        query = self.services[node].query
        return [(await self.spawn(node, query("default", [Get(0, key)], timeout_ms=10_000)))[0][0] for key in keys]

    async def ask(self, operations, session=b"", issued_at=0):
        """Send one frame on a client stream to the leader."""
        route = self.route(first_key(operations[0]))
        connection = await dial(self.cluster.network, self.cluster.machines[self.cluster.leader(route.id)].address)
        raw = msgspec.Raw(encode(operations))
        for frame in (stream.Hello(1), stream.Mutate(1, route.id, route.version, 5_000, session, 0, issued_at, raw)):
            await connection.send(stream.encode([frame]))
            (reply,) = stream.decode_replies(await connection.receive())
        await connection.close()
        return reply

    def route(self, key):
        routes = self.services[self.cluster.serving[0]].routes()[2]
        return [route for route in routes if route.start <= key][-1]

    async def admin(self, work):
        for _ in range(100):  # the placement driver may be moving the shard
            node = self.cluster.serving[0]
            outcome = await self.cluster.administer(node, work(self.cluster.machines[node].node.admin))
            await asyncio.sleep(0.1)
            if outcome == "done":
                return
        pytest.fail(outcome)

    async def shape(self, *bounds):
        """Split and merge until the shards begin at exactly these keys."""
        for key in bounds:
            if self.route(key).start != key:
                await self.admin(lambda admin, key=key: admin.split(self.route(key).id, key))
        for key in (b"", *bounds):
            while (left := self.route(key)).end not in (b"", *bounds):
                await self.admin(lambda admin, left=left: admin.merge(left.id, self.route(left.end).id))

    async def wait_clean(self, seconds):
        def left():
            states = [replica.state for _, replica in self.cluster.replicas() if replica.state is not None]
            return next((str(state.locks.meta) for state in states if state.locks.meta), None)

        await until(left, seconds=seconds)

    async def run(self, scenario):
        await self.cluster.begin()
        await asyncio.sleep(8)
        await self.shape(b"m")
        try:
            async with asyncio.timeout(600):
                await scenario(self)
        finally:
            assert not self.cluster.crashes
        await self.wait_clean(5 * self.cluster.swarm.election_ms / 1_000)


def run(scenario, *, nodes=3, seed=0, **settings):
    loop, rng = VirtualLoop(), random.Random(seed)
    calm = {"loss": 0, "latency_seconds": (1e-4, 1e-3), "disk_seconds": (1e-4, 1e-3), "skew_ms": 0}
    timing = {"tick_ms": 50, "heartbeat_ms": 100, "election_ms": 1_000, "read_mode": "index"}
    options = dataclasses.replace(swarm.draw(seed, ("register",), ()), nodes=nodes, **(calm | timing | settings))
    with pytest.MonkeyPatch.context() as patch:
        try:
            loop.run_until_complete(World(patch, SimCluster(loop, options, rng), rng).run(scenario))
            assert not loop.complaints, loop.complaints
        finally:
            loop.end()
