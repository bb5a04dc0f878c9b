"""Reads load a bounded amount, and frames for a node are charged, counted and logged like others."""

import asyncio

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore import operations as ops
from kvstore.base.errors import Code
from kvstore.base.limits import MIB
from kvstore.operations.snapshots import ScanAt
from kvstore.server.config.node import ReadMode
from kvstore.server.meta.policy import Tenant
from kvstore.server.service.gate import Gate
from kvstore.server.service.service import Service
from kvstore.server.state.reader import STEP_KEYS
from kvstore.wire.stream import HANDED_BACK, LINEARIZABLE, Gets, Read, encode
from tests.server.multiraft.connections import KEYSPACE, Connection, two_shards
from tests.server.replica.world import World
from tests.server.service.commit.world import run
from tests.server.service.tenants import PUT, Edge


def read_frame(route, operations, staleness_ms=LINEARIZABLE):
    return Read(1, route.id, route.version, 5_000, staleness_ms, msgspec.Raw(encode(operations)))


def test_every_kind_of_read_is_refused_once_it_has_loaded_a_full_reply():
    async def scenario(world):
        async def ask(operations):
            answer, service = asyncio.get_running_loop().create_future(), world.services["n1"]
            service.read(read_frame(world.route(b"a"), operations), answer.set_result)
            service.begin_reads()
            return await answer

        revision = await world.execute(ops.Put(0, b"a", bytes(MIB)))
        reads = [kind(0, b"a") for kind in (ops.Get, ops.GetTtl, ops.KeyHistory)]
        reads += [kind(0, b"a", b"b") for kind in (ops.Scan, ops.ScanTtls)]
        for read in (*reads, ScanAt(0, b"a", b"b", revision=revision), ops.GetAt(0, b"a", revision)):
            assert ops.Failure not in map(type, (await world.spawn("n1", ask([read] * 15))).results), read
            refused = await world.spawn("n1", ask([read] * 1_024))
            assert (refused.code, refused.definite) == (Code.TOO_LARGE, True), read
        for read in (ops.Count(0, b"a", b"b"), ops.ScanKeys(0, b"a", b"b")):  # each is a step, and keeps no value
            assert len((await world.spawn("n1", ask([read] * 100))).results) == 100

    run(scenario, nodes=1)


@pytest.mark.parametrize("mode", ReadMode)
@simulated
async def test_frames_and_messages_load_a_bounded_number_of_values(mode, monkeypatch):
    async with World(nodes=1, read_mode=mode) as world:
        connection, loaded = await two_shards(world), []
        await connection.write(ops.Put(0, b"a", bytes(MIB)))
        store, route = type(connection.node.states), connection.node.router.find(KEYSPACE, b"a")
        get_many, gets = store.get_many, [ops.Get(0, b"a")] * 1_024
        monkeypatch.setattr(store, "get_many", lambda self, keys: loaded.extend(keys) or get_many(self, keys))

        assert (await connection.ask(read_frame(route, gets))).code == Code.TOO_LARGE
        assert (await connection.get(*[b"a"] * 1_024))[7:] == [HANDED_BACK] * 1_017
        assert len(loaded) == 2 * STEP_KEYS

        loaded.clear()
        connection.session.receive(encode([read_frame(route, gets[:20], 60_000)] * 100))
        codes = [(await connection.replies.get()).code for _ in range(100)]
        assert (codes, len(loaded)) == ([Code.TOO_LARGE] * 2 + [Code.OVERLOADED] * 98, 40)
        assert len((await connection.ask(read_frame(route, gets[:1]))).results[0].value) == MIB


@simulated
async def test_operations_that_are_handed_back_do_not_use_the_rate_limit():
    async with World(nodes=1) as world:
        node = (await two_shards(world)).node
        node.service = Service(node.router, node.environment.config.limits, Gate(Edge(Tenant(rate_limit=10)).tenants))
        node.replica.stop("test")
        connection = Connection(node)
        for _ in range(10):
            assert (await connection.write(PUT, PUT)).results == [HANDED_BACK] * 2
            assert await connection.get(b"a", b"z") == [HANDED_BACK, None]
        assert (await connection.ask(Gets(1, KEYSPACE, [b"z"]))).reason == "rate_limited"


@simulated
async def test_gets_reach_the_slow_log_and_count_as_load_only_if_served(caplog):
    async with World(slow_request_ms=40) as world:
        connection = await two_shards(world)
        replica, metrics = connection.node.replica, connection.node.environment.metrics
        slow, read = metrics.slow_requests, replica.operations_read
        caplog.clear()
        replica.splits.key_sample.set_pace(10)
        assert await connection.get(b"a", b"a", b"z") == [None] * 3
        world.isolate(connection.node)
        assert await connection.get(b"b", b"z") == [HANDED_BACK] * 2
        (line,) = [one for one in caplog.records if one.msg == "slow read"]
        assert (line.shard, line.key, line.frames, line.operations) == (replica.group, "b", 1, 2)
        assert line.total_ms == line.queue_ms + line.consensus_ms + line.apply_ms
        assert line.consensus_ms >= 40
        assert (metrics.slow_requests, replica.operations_read) == (slow + 1, read + 2)
        assert set(replica.splits.key_sample.keys) == {b"a"}
