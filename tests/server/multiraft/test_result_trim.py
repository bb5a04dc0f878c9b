"""The results that shards store for retries stay within their part of the node's memory."""

import asyncio
import os
from math import inf

import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import SESSION_WINDOW_MS
from kvstore.operations import Batch, Get, Incr, Put
from kvstore.server.multiraft.result_trim import KEPT_MS, _equal_part
from kvstore.server.resources.pool import Hold
from kvstore.server.state.sessions import NOT_KEPT
from kvstore.wire.stream import Results
from tests.server.multiraft.upkeep import learn
from tests.server.replica.world import FIRST_MORE, SHARD, World, simulated

PART_BYTES = 100_000


async def leader_of_small_nodes(world):
    for node in world.nodes.values():
        learn(node)
        node.multiraft.environment.memory.stored_results.total = PART_BYTES
    return await world.leader()


def sessions_of(world, shard=SHARD):
    return [node.multiraft.core.replicas[shard].state.sessions for node in world.nodes.values()]


@pytest.mark.parametrize(("sizes", "part"), [([], inf), ([4, 6], inf), ([1, 50], 9), ([2, 9, 9], 4), ([9, 9], 5)])
def test_small_shards_leave_their_room_to_large_ones(sizes, part):
    assert _equal_part(sizes, 10) == part


@pytest.mark.slow
@simulated
async def test_the_oldest_results_go_first_and_recent_ones_stay():
    async with World() as world:
        leader, ids = await leader_of_small_nodes(world), [os.urandom(16) for _ in range(300)]
        first_ms = leader.router.stamp_ms()
        for one in ids:
            await leader.mutate(Incr(1, b"count", 1), session=one)
            await asyncio.sleep(0.05)
        assert len(leader.replica.state.sessions.table) == 300
        await asyncio.sleep(KEPT_MS / 1_000 + 10)
        first, *others = sessions_of(world)
        assert 0 < first.memory_bytes <= PART_BYTES
        assert list(first.table) == ids[-len(first.table) :]
        assert all((one.table.keys(), one.floor) == (first.table.keys(), first.floor) for one in others)
        assert first.floor > first_ms
        assert leader.multiraft.environment.metrics.result_trims
        assert (await leader.mutate(Incr(1, b"count", 1), session=ids[-1])).results[0].value == b"300"


@simulated
async def test_a_large_result_shrinks_soon_and_evicts_nothing():
    async with World() as world:
        leader, session = await leader_of_small_nodes(world), os.urandom(16)
        await leader.put(b"large", b"v" * 2 * PART_BYTES)
        batch = Batch(1, [Put(0, b"k", b""), Get(0, b"large")])
        await leader.mutate(batch, session=session)
        await asyncio.sleep(5)
        assert [(one.memory_bytes < PART_BYTES, one.floor) for one in sessions_of(world)] == [(True, 0)] * 3
        assert (await leader.mutate(batch, session=session)).results == [NOT_KEPT]
        assert (NOT_KEPT.code, NOT_KEPT.definite) == (Code.SESSION_EXPIRED, False)


@pytest.mark.slow
@simulated
async def test_an_idle_shard_gives_up_its_expired_results():
    async with World(more=1) as world:
        leader = await leader_of_small_nodes(world)
        await world.until(lambda: any(one.multiraft.leads(FIRST_MORE) for one in world.nodes.values()))
        other = next(one for one in world.nodes.values() if one.multiraft.leads(FIRST_MORE))
        answer = await other.mutate(Put(1, b"k", b""), session=os.urandom(16), shard=FIRST_MORE)
        assert type(answer) is Results, answer
        await asyncio.sleep(SESSION_WINDOW_MS / 1_000 + 1)
        assert all(one.table for one in sessions_of(world, FIRST_MORE))
        leader = await world.leader()
        await asyncio.gather(*[leader.mutate(Put(1, b"k", b""), session=os.urandom(16)) for _ in range(200)])
        await asyncio.sleep(2)
        assert not any(one.table for one in sessions_of(world, FIRST_MORE))


@pytest.mark.medium
@simulated
async def test_every_replica_counts_its_results_and_an_idle_shard_gives_way_to_other_pools():
    async with World() as world:
        leader = await leader_of_small_nodes(world)
        memories = [node.environment.memory for node in world.nodes.values()]
        for memory in memories:
            memory.stored_results.floor = 1_000
        await leader.put(b"large", b"v" * (PART_BYTES // 2))
        await leader.mutate(Batch(1, [Put(0, b"k", b""), Get(0, b"large")]), session=os.urandom(16))
        await asyncio.sleep(3)
        assert all(memory.stored_results.used > PART_BYTES // 2 for memory in memories)
        with Hold(leader.environment.memory.leases, "a", leader.environment.memory.account.total):
            await asyncio.sleep(2)
        assert all(memory.stored_results.used < PART_BYTES // 10 for memory in memories)
