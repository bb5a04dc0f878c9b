"""Gets and Writes frames on nodes with virtual time: they agree with Read and Mutate, and isolate a stuck shard."""

import asyncio
import random

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.base.limits import KEY_BYTES_MAX, MIB
from kvstore.operations import Batch, Cas, Delete, Found, Incr, Put
from kvstore.server.config.node import ReadMode
from kvstore.server.multiraft.gauges import add_group_gauges
from kvstore.server.multiraft.reads.gets import WAITING_KEYS_MAX
from kvstore.wire.stream import HANDED_BACK, Gets, Written
from tests.server.multiraft.connections import KEYSPACE, Connection, read, two_shards
from tests.server.multiraft.reads import drop_messages, probes
from tests.server.replica.splits import CHILD, split_at
from tests.server.replica.world import SHARD, World


@pytest.mark.parametrize(("nodes", "mode"), [(1, ReadMode.INDEX), (3, ReadMode.INDEX), (3, ReadMode.LEASE)])
@simulated
async def test_results_agree_with_frames_for_one_shard(nodes, mode):
    rng, keys = random.Random(nodes), [b"\0", b"l\xff", b"m", b"m\0", b"\xff"]
    async with World(nodes=nodes, read_mode=mode) as world:
        connection = await two_shards(world)
        for step in range(1, 20):
            chosen = rng.sample(keys, rng.randint(1, 5))
            operations = [
                rng.choice([Put(seq, key, b"%d" % seq), Delete(seq, key), Incr(seq, key, 1)])
                for seq, key in enumerate(chosen, 10 * step)
            ]
            written = await connection.write(*operations, session=bytes(16))
            assert written.positions is None
            found = await connection.get(*keys)
            for one, result in zip(operations, written.results, strict=True):
                route = connection.node.router.find(KEYSPACE, one.key)
                retried = await connection.node.mutate(one, session=bytes(16), shard=route.id, version=route.version)
                assert retried.results == [result]
            assert found == [await read(connection.node, key) for key in keys]


@simulated
async def test_connections_and_shards_share_rounds():
    async with World() as world:
        leader = (await two_shards(world)).node
        before = leader.replica.operations_read
        with probes(world) as heard:
            results = await asyncio.gather(*[Connection(leader).get(b"a", b"z") for _ in range(64)])
        assert results == [[None, None]] * 64
        assert heard == {"shared": 2}  # the first frame, and all that arrived during its round
        assert leader.replica.operations_read == before + 64


@simulated
async def test_a_follower_hands_everything_back():
    async with World() as world:
        connection = Connection(world.others(await world.leader())[0])
        assert await connection.get(b"a") == [HANDED_BACK]
        assert (await connection.write(Put(0, b"a", b"1"))).results == [HANDED_BACK]


@simulated
async def test_a_stuck_shard_does_not_hold_the_other(monkeypatch):
    async with World() as world:
        connection = await two_shards(world)
        drop_messages(monkeypatch, connection.node, lambda one: one.group == SHARD)
        async with asyncio.timeout(0.11):
            first = await connection.write(Put(0, b"a", b"1"), Put(0, b"z", b"1"))
        assert (first.positions, connection.session.unanswered) == ([1], 1)
        assert (await read(connection.node, b"z")).mod_revision == first.results[0]
        last = await connection.replies.get()
        assert (last.positions, last.results[0].code, last.results[0].definite) == ([0], Code.TIMEOUT, False)
        assert connection.session.unanswered == 0
        connection.node.replica.stop("test")
        assert list(map(type, await connection.get(b"a", b"z"))) == [int, Found]


@simulated
async def test_a_replaced_leader_serves_nothing(monkeypatch):
    async with World(seed=2) as world:
        old = await world.leader()
        connection = Connection(old)
        assert await connection.get(b"k") == [None]
        drop_messages(monkeypatch, old, lambda one: one.group)
        monkeypatch.setattr(old.multiraft.core, "tick", lambda now_ms, heard: [])
        await (await world.leader(among=world.others(old))).put(b"k", b"new")
        assert old.multiraft.leads(SHARD)
        assert await connection.get(b"k") == [HANDED_BACK]


@simulated
async def test_a_split_during_the_round_hands_the_key_back(monkeypatch):
    async with World() as world:
        leader = await world.leader()
        gets, replies = leader.multiraft.core.gets, []
        with monkeypatch.context() as patch:
            patch.setattr(gets, "on_reply", lambda *reply: replies.append(reply))
            patch.setattr(gets, "tick", lambda now_ms: None)
            waiting = Connection(leader).ask(Gets(1, KEYSPACE, [b"z"]))
            await split_at(leader, b"m", CHILD)
        gets.on_reply(*replies[0])
        assert (await waiting).results == [HANDED_BACK]


@simulated
async def test_silent_nodes_and_a_full_queue_hand_keys_back():
    async with World() as world:
        leader = await world.leader()
        world.isolate(leader)
        frames = WAITING_KEYS_MAX // 1_024 + 2
        *queued, excess = [Connection(leader).ask(Gets(1, KEYSPACE, [b"k"] * 1_024)) for _ in range(frames)]
        add_group_gauges(leader.environment.metrics, leader.multiraft)
        assert leader.environment.metrics.gauge("kvstore_queue_depth")["reads"] == WAITING_KEYS_MAX // 1_024
        async with asyncio.timeout(0.001):
            replies = [await excess]
        async with asyncio.timeout(0.2):
            replies += await asyncio.gather(*queued)
        assert {result for reply in replies for result in reply.results} == {HANDED_BACK}


@simulated
async def test_limits(monkeypatch):
    async with World(nodes=1) as world:
        connection = await two_shards(world)
        for keys in ([], [b"a", b""], [b"a"] * 1_025):
            assert (await connection.ask(Gets(1, KEYSPACE, keys))).code == Code.INVALID
        assert (await connection.write(Batch(0, [Put(0, b"a", b"")]))).code == Code.INVALID
        assert (await connection.ask(Gets(1, 0, [b"a"]))).code == Code.FORBIDDEN
        assert (await connection.write(Put(0, b"a", b""), keyspace=0)).code == Code.FORBIDDEN
        assert await connection.get(b"a" * (KEY_BYTES_MAX + 1), b"a") == [HANDED_BACK, None]
        assert type(await connection.write(Put(0, b"a", bytes(MIB)))) is Written
        results = await connection.get(*[b"a"] * 20, b"z")
        assert (type(results[0]), results[-2:]) == (Found, [HANDED_BACK, None])
        monkeypatch.setattr("kvstore.server.api.stream.session._REPLY_BYTES_MAX", MIB)  # or it would take many shards
        *failed, revision = (await connection.write(*[Cas(0, b"a", b"", 0)] * 2, Put(0, b"z", b""))).results
        assert {(one.code, one.definite) for one in failed} == {(Code.TOO_LARGE, False)}
        assert revision > 0


@pytest.mark.parametrize("last", [b"z", b"z" * (KEY_BYTES_MAX + 1)], ids=["together", "one by one"])
@simulated
async def test_reading_stops_when_the_reply_is_full(last):
    async with World(nodes=1) as world:
        connection = await two_shards(world)
        await connection.write(Put(0, b"a", bytes(MIB)), Put(0, b"y", b"1"))
        assert await connection.get(*[b"y", b"b", b"z"] * 100) == await connection.get(b"y", b"b", b"z") * 100
        metrics = connection.node.environment.metrics
        before = metrics.reads_linearizable
        results = await connection.get(*[b"a"] * 1_023, last)
        assert list(map(type, results[:7])) == [Found] * 7
        assert results[7:] == [HANDED_BACK] * 1_017
        assert metrics.reads_linearizable - before <= 64
