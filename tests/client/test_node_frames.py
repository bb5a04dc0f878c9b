"""One frame per node, the lone caller's short path, and their fallback to per-shard frames."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.client import Client, Timeout
from kvstore.client.dispatch.held import PATIENCE_SECONDS
from kvstore.client.dispatch.pending import MUTATION
from kvstore.operations import Put
from kvstore.wire.stream import GetRoutes, Gets, Mutate, Ping, Writes, Written
from tests.client.fake_client import client_of
from tests.client.fake_cluster import Act, Cluster, Delay, Refuse
from tests.client.fake_transport import LATENCY_SECONDS

KEYS = [b"%02d" % number for number in range(12)]
"""One in each shard."""
FIRST_SHARD = 2
ROUND_TRIP = 2 * LATENCY_SECONDS


def cluster_of(nodes: int, *, node_frames: bool = True) -> Cluster:
    return Cluster(nodes, splits=tuple(KEYS[1:]), node_frames=node_frames)


@asynccontextmanager
async def warm_client(cluster: Cluster) -> AsyncIterator[Client]:
    async with client_of(cluster) as kv:
        for _ in range(2):
            await kv.get_many(KEYS)
        cluster.messages.clear()
        yield kv


def take_sent(cluster: Cluster) -> list[type]:
    messages, cluster.messages = cluster.messages, []
    return [type(frame) for message in messages for frame in message if type(frame) not in (GetRoutes, Ping)]


async def put_all(kv: Client, keys: list[bytes] = KEYS, value: bytes = b"v") -> list[int]:
    return await asyncio.gather(*(kv.put(key, value) for key in keys))


@simulated
async def test_each_node_gets_one_frame() -> None:
    cluster = cluster_of(3)
    async with warm_client(cluster) as kv:
        await kv.put_many({key: key for key in KEYS})
        assert await kv.get_many(KEYS) == KEYS
        assert take_sent(cluster) == [Writes] * 3 + [Gets] * 3


@simulated
async def test_results_equal_those_of_per_shard_frames() -> None:
    async def results(cluster: Cluster) -> list[object]:
        rng, seen = random.Random(1), []
        async with warm_client(cluster) as kv:
            calls = [kv.get_record, kv.delete, lambda key: kv.put(key, rng.randbytes(4))]
            for _ in range(200):
                keys = rng.sample(KEYS, rng.choice([1, 1, 2, 12]))
                seen += await asyncio.gather(*(rng.choice(calls)(key) for key in keys))
                if rng.random() < 0.1:
                    cluster.lead(rng.choice(list(cluster.shards)), rng.choice(list(cluster.nodes)))
        assert ({Gets, Writes} <= set(take_sent(cluster))) == cluster.node_frames
        return seen

    assert await results(cluster_of(3)) == await results(cluster_of(3, node_frames=False))


@simulated
async def test_a_lone_call_needs_no_flush_and_delays_no_other() -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        await kv.get(KEYS[0])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(kv._dispatcher.batcher, "schedule", lambda: pytest.fail("a flush was scheduled"))
            await kv.put(KEYS[0], b"v")
            assert await kv.get(KEYS[0]) == b"v"
        take_sent(cluster)
        async with asyncio.timeout(1.5 * ROUND_TRIP):
            await asyncio.gather(*map(kv.get, KEYS))
        assert take_sent(cluster) == [Gets, Gets]
        await asyncio.gather(*map(kv.get, KEYS))
        assert take_sent(cluster) == [Gets]


@pytest.mark.parametrize("companions", [KEYS[1:], []])
@simulated
async def test_a_stalled_shard_holds_up_the_others_only_once(companions: list[bytes]) -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        cluster.script = lambda node, frame: Delay(1.0) if frame.shard == FIRST_SHARD else None
        stalled = [asyncio.ensure_future(kv.put(KEYS[0], b"v"))]
        async with asyncio.timeout(PATIENCE_SECONDS + 10 * ROUND_TRIP):
            await put_all(kv, companions)
            for _ in range(3):
                await asyncio.sleep(LATENCY_SECONDS)
                await put_all(kv, KEYS[1:])
                stalled.append(asyncio.ensure_future(kv.put(KEYS[0], b"v")))
        assert sorted(await asyncio.gather(*stalled)) == [1, 2, 3, 4]


@simulated
async def test_only_a_stalled_or_moved_shard_leaves_the_nodes_frames() -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        cluster.then(Act.HANG, Refuse(Code.NOT_LEADER), Delay(PATIENCE_SECONDS / 2))
        await kv.put_many(dict.fromkeys(KEYS, b"v"), timeout=2 * PATIENCE_SECONDS, return_exceptions=True)
        for expected in [Mutate, Mutate, Writes], [Writes]:
            take_sent(cluster)
            await kv.put_many(dict.fromkeys(KEYS, b"v"))
            assert take_sent(cluster) == expected


@simulated
async def test_the_unanswered_part_of_a_frame_has_an_unknown_outcome() -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        cluster.then(None, Act.HANG_AFTER)
        first, second, third = await kv.put_many(dict.fromkeys(KEYS[:3], b"v"), timeout=0.2, return_exceptions=True)
        assert (first, type(second), second.outcome, third) == (1, Timeout, "unknown", 1)
        assert kv._dispatcher.waiting == 0


@pytest.mark.parametrize("positions", [[0, 1], [1, 1], [1, 3], [-1, 1], [1]])
@simulated
async def test_wrong_positions_end_the_connection(positions: list[int]) -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        cluster.then(None, Act.HANG_AFTER, Act.HANG)
        calls = asyncio.ensure_future(put_all(kv, KEYS[:3]))
        await asyncio.sleep(2 * ROUND_TRIP)
        (peer,) = cluster.nodes["n1"].connections
        peer.push(Written(cluster.messages[0][0].id, 0, [7, 7], positions))
        assert await calls == [1, 1, 1]
    assert len(cluster.log()) == 3


@simulated
async def test_an_overloaded_node_is_not_asked_again_at_once() -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        cluster.then(Refuse(Code.OVERLOADED, retry_after_ms=300))
        call = asyncio.ensure_future(kv.put(KEYS[0], b"v"))
        await asyncio.sleep(0.29)
        assert take_sent(cluster) == [Writes]
        assert await call == 1


@simulated
async def test_a_shard_has_its_own_frames_while_its_clock_differs_from_the_nodes() -> None:
    cluster = cluster_of(1)
    async with warm_client(cluster) as kv:
        for node_ms, shard_ms, expected in (0, -60_000, [Mutate, Writes]), (-60_000, 0, [Writes]):
            cluster.skew_ms, cluster.shards[FIRST_SHARD].skew_ms = node_ms, shard_ms
            for _ in range(4):
                take_sent(cluster)
                await put_all(kv)
            assert take_sent(cluster) == expected


@simulated
async def test_frames_respect_the_request_limit() -> None:
    cluster = cluster_of(1)
    cluster.limits = replace(cluster.limits, request_bytes_max=131_072, value_bytes_max=65_536)
    async with warm_client(cluster) as kv:
        assert await put_all(kv, value=bytes(20_000)) == [1] * len(KEYS)
        assert await kv.get_many([b"k" * 400] * 400) == [None] * 400
        assert set(take_sent(cluster)) == {Gets, Writes}


@simulated
async def test_a_mutation_of_another_session_keeps_its_number_when_restamped() -> None:
    cluster, session = cluster_of(1), b"s" * 16
    async with warm_client(cluster) as kv:
        call = kv._opened().submit(Put(7, KEYS[0], b"v"), KEYS[0], MUTATION, None, None)
        (pending,) = kv._dispatcher.batcher.others
        pending.session, pending.issued_at = session, 1
        await call
        assert take_sent(cluster) == [Mutate, Mutate]
    assert [row[:2] for row in cluster.log()] == [(session, 7)]
