"""A replica that a write to a damaged record has stopped still counts towards the majority."""

import asyncio
import contextlib

import pytest

from kvstore.base.errors import Code, DamagedRecord
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Delete, Put
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica import replica as replica_module
from kvstore.storage.keys import DATA
from kvstore.wire.stream import Results
from tests.server.replica.world import SHARD, World, simulated
from tests.storage.damage import set_stored


@contextlib.asynccontextmanager
async def flushed(**options):
    """A world with one flushed key, in which no rebuild is allowed. Yields it and its leader."""
    async with World(flush_interval_ms=500, **options) as world:
        leader = await world.leader()
        assert isinstance(await leader.put(b"key", b"old"), Results)
        await asyncio.sleep(3)
        for node in world.nodes.values():
            node.multiraft.repairs.ask_leader = lambda replica: None
        yield world, leader


def damage(*nodes):
    for node in nodes:
        set_stored(node.disk.state_env, DATA + keyspace_prefix(1) + b"key", None)


def rewrite(leader, value=b"new"):
    """A plain put would not read the record."""
    return leader.mutate(Delete(0, b"key"), Put(1, b"key", value))


async def value_at(node):
    return (await node.get(b"key")).results[0].value


async def assert_serves(world, node):
    assert await world.leader() is node
    assert await value_at(node) == b"new"
    for _ in range(2):
        assert isinstance(await node.put(b"other", b"v"), Results)
        await asyncio.sleep(10)  # long enough to hibernate, or to lose the quorum


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("nodes", [2, 3])
@simulated
async def test_the_only_other_replica_serves(nodes, role):
    async with flushed(nodes=nodes) as (world, leader):
        follower, *rest = world.others(leader)
        for node in rest:
            await node.crash()
        damaged, intact = (leader, follower) if role == "leader" else (follower, leader)
        damage(damaged)
        await rewrite(leader)
        await assert_serves(world, intact)
        for answer in (damaged.get(b"other"), damaged.get(b"other", max_staleness_ms=60_000), damaged.put(b"a", b"")):
            assert (await answer).code == Code.UNAVAILABLE
        await intact.crash()
        await intact.boot()
        await assert_serves(world, intact)


@pytest.mark.parametrize("seed", range(4))
@simulated
async def test_two_witnesses_leave_the_shard_to_the_third_replica(seed):
    async with flushed(seed=seed) as (world, leader):
        second, intact = world.others(leader)[:: 1 if seed % 2 else -1]
        damage(leader, second)
        await rewrite(leader)
        await assert_serves(world, intact)


@simulated
async def test_a_witness_with_the_longest_log_leads_until_it_has_passed_it_on():
    async with flushed() as (world, leader):
        witness, behind = world.others(leader)
        damage(witness)
        await behind.crash()
        for value in (b"1", b"2", b"new"):
            assert isinstance(await rewrite(leader, value), Results)
        await world.until(lambda: witness.replica.witness)
        await leader.crash()
        await behind.boot()
        await assert_serves(world, behind)


@simulated
async def test_a_witness_follows_changes_of_the_membership():
    async with flushed(spare=1) as (world, leader):
        witness, replaced, spare = world.others(leader)
        damage(witness)
        await rewrite(leader)
        await world.until(lambda: witness.replica.witness)
        await replaced.crash()
        change = ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20)
        await change.add_learner(spare.node)
        await change.promote(spare.node, other=replaced.node)
        await spare.crash()
        assert isinstance(await leader.put(b"other", b"v"), Results)
        await leader.crash()
        await spare.boot()
        await assert_serves(world, spare)


@simulated
async def test_a_witness_is_rebuilt_once_that_is_allowed():
    async with flushed() as (world, leader):
        damage(leader)
        await rewrite(leader)
        await asyncio.sleep(20)
        assert leader.replica.witness
        leader.multiraft.repairs.ask_leader = leader.multiraft.repairs.on_allowed
        await world.until(lambda: not leader.environment.disk_health.unrepaired())
        assert (await leader.get(b"key", max_staleness_ms=60_000)).results[0].value == b"new"


@pytest.mark.parametrize("cause", ["long log", "full disk", "damaged log"])
@simulated
async def test_a_witness_that_cannot_keep_its_log_stops_voting(cause, monkeypatch):
    monkeypatch.setattr(replica_module, "WITNESS_LOG_BYTES_MAX", 50_000)
    async with flushed() as (world, leader):
        node = world.others(leader)[0]
        damage(node)
        await rewrite(leader)
        await world.until(lambda: node.replica.witness)
        if cause == "long log":
            await leader.put(b"large", bytes(60_000))
        elif cause == "full disk":
            node.environment.disk_full = True
        else:
            node.replica.mark_corrupt(DamagedRecord("an entry"), in_log=True)
        await world.until(lambda: not node.replica.witness)
        last = node.replica.raw.last_index
        assert isinstance(await leader.put(b"other", b"v"), Results)
        await asyncio.sleep(5)
        assert node.replica.raw.last_index == last and node.replica.corrupt
