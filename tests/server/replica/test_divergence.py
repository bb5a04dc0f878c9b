"""Two nodes are restored from older copies and serve again. The third returns with entries that they have replaced."""

import asyncio
import contextlib
import copy

import pytest

from kvstore.base.health import Ailment
from kvstore.server.multiraft import replica_factory
from kvstore.server.replica.condition import Condition
from kvstore.server.state.shard import ENDED_TERMS_MAX
from kvstore.server.transport.protocol import GroupMessage
from kvstore.storage.protocol import LogWrite
from kvstore.wire.stream import Results
from raft import Message, MessageType
from tests.server.replica.world import SHARD, World, simulated

pytestmark = pytest.mark.medium


async def write(world, value, count):
    leader = await world.leader()
    for _ in range(count):
        assert isinstance(await leader.put(b"k", value), Results)
    await asyncio.sleep(1)


async def value_of(world):
    return (await (await world.leader()).get(b"k")).results[0].value


async def elect_another(world):
    leader = await world.leader()
    assert leader.replica.transfer_away()
    leader.multiraft.mark(leader.replica)
    await asyncio.sleep(1)


async def compact(world, nodes):
    await elect_another(world)
    await write(world, b"restored", 3)
    for node in nodes:
        node.environment.log_store.submit([LogWrite(group=SHARD, compact_to=node.replica.raw.commit - 1)], lambda: None)
    await asyncio.sleep(1)


@contextlib.asynccontextmanager
async def two_histories(*, elections=0, old=20, new=5, restarts=False, compacts=False):
    """Yields the world and the node that holds the original history, just after that has started again."""
    async with World(flush_interval_ms=200) as world:
        *restored, newest = world.founders
        await write(world, b"shared", 3)
        copies = [copy.deepcopy(node.disk, {id(node.disk._writers): []}) for node in restored]
        for node in world.founders if restarts else ():
            await node.crash()
            await node.boot()
        for _ in range(elections):
            await elect_another(world)
        await write(world, b"original", old)
        for node in world.founders:
            await node.crash()
        for node, disk in zip(restored, copies, strict=True):
            node.disk = disk
            await node.boot()
        await write(world, b"restored", new)
        if compacts:
            await compact(world, restored)
        await newest.boot()
        yield world, newest


async def assert_only_it_diverges(world, newest):
    applied = newest.replica.state.applied_index
    await asyncio.sleep(10)
    assert await value_of(world) == b"restored"
    await write(world, b"later", 50)
    assert [node.replica.condition for node in world.founders] == ["sound", "sound", "diverged"]
    assert Ailment.DIVERGED in newest.environment.health.record.ailments
    assert newest.replica.state.applied_index == applied
    leader = await world.leader()
    assert not leader.replica.raw.status().progress[newest.replica.replica_id].is_active
    assert not any(node.fatal for node in world.founders)


@pytest.mark.parametrize("new", [5, 40])
@pytest.mark.parametrize("elections", [0, 1, 2])
@simulated
async def test_the_replica_is_reported_and_not_counted(elections, new):
    """After one election, both histories would go on in the same term if the restarted nodes skipped none."""
    async with two_histories(elections=elections, new=new) as (world, newest):
        await assert_only_it_diverges(world, newest)


@pytest.mark.parametrize("elections", [0, 2])
@simulated
async def test_a_snapshot_does_not_replace_another_history(elections):
    async with two_histories(elections=elections, new=40, compacts=True) as (world, newest):
        await assert_only_it_diverges(world, newest)


@pytest.mark.parametrize("elections", [0, 2, ENDED_TERMS_MAX + 2])
@simulated
async def test_a_replica_that_only_lags_takes_the_snapshot(elections):
    async with World(flush_interval_ms=200) as world:
        *others, late = world.founders
        await write(world, b"shared", 3)
        await late.crash()
        for _ in range(elections):
            await elect_another(world)
        await compact(world, others)
        await late.boot()
        await world.until(lambda: late.environment.metrics.snapshots_installed)
        assert late.replica.condition is Condition.SOUND
        assert len(late.replica.state.image().ended_terms) <= ENDED_TERMS_MAX


@simulated
async def test_the_majority_keeps_its_history_although_the_other_has_later_terms(monkeypatch):
    skips = {"3": 1_000}  # by boot: the restart within the original history
    monkeypatch.setattr(replica_factory, "_term_skip", lambda environment: skips.get(environment.boot[-1], 0))
    async with two_histories(restarts=True) as (world, newest):
        assert newest.replica.raw.term > max(node.replica.raw.term for node in world.others(newest))
        await assert_only_it_diverges(world, newest)


@simulated
async def test_its_node_creates_no_replica_on_the_others():
    async with two_histories() as (world, newest):
        await asyncio.sleep(3)
        other, sound = world.others(newest)
        for group, sender in ((50, newest), (51, sound)):
            for _ in range(10):
                request = Message(MessageType.PRE_VOTE, to_id=1, from_id=2, term=3, index=1, log_term=1)
                other.multiraft.core.on_messages(sender.node, [GroupMessage(group, request)])
                other.multiraft.schedule_iteration()
                await asyncio.sleep(0.2)
        assert {50, 51} & other.multiraft.core.replicas.keys() == {51}


@simulated
async def test_it_still_counts_as_diverged_after_it_has_stopped():
    async with two_histories() as (world, newest):
        await world.until(lambda: newest.replica.diverged)
        newest.replica.stop_for_rebuild("a test")
        await asyncio.sleep(10)
        assert newest.replica.state is not None and SHARD in newest.multiraft.core.diverged()


@simulated
async def test_nothing_drops_the_data_of_a_diverged_replica():
    async with two_histories() as (world, newest):
        await world.until(lambda: newest.replica.diverged)
        replica, lifecycle = newest.replica, newest.multiraft.lifecycle
        assert not lifecycle.purge(SHARD)
        lifecycle.admit(SHARD, replica.replica_id + 10)
        newest.multiraft.on_removed("the placement driver", SHARD, replica.replica_id)
        leader = await world.leader()
        await write(world, b"later", 50)
        leader.environment.log_store.submit(
            [LogWrite(group=SHARD, compact_to=leader.replica.raw.commit - 1)], lambda: None
        )
        await elect_another(world)
        await elect_another(world)
        await asyncio.sleep(60)
        assert newest.replica is replica and replica.condition is Condition.DIVERGED and replica.state is not None
