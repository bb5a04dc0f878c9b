"""A node whose disk is replaced by an older copy suspends voting in all its groups, durably, and recovers."""

import asyncio
import copy
import random

import pytest

from jepsen.memory.stores import MemoryDisk
from kvstore.operations import Found
from kvstore.server.multiraft import flush
from kvstore.server.multiraft.damage import rollback
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.wire.stream import Results
from raft import ConfState
from tests.server.replica.splits import CHILD, check_ranges, deaf_for, fill, leader_of, replica_of, split_at
from tests.server.replica.world import FIRST_MORE, SHARD, SimNode, World, simulated


async def lead_all(world: World, node: SimNode) -> None:
    for group, replica in node.multiraft.core.replicas.items():
        async with asyncio.timeout(20):
            while (leader := leader_of(world, group)) is not node:
                if leader is not None:
                    leader.multiraft.led(group).raw.transfer_leader(replica.replica_id)
                    leader.multiraft.mark(leader.multiraft.led(group))
                await asyncio.sleep(0.1)


async def copy_disk(node: SimNode) -> MemoryDisk:
    await node.crash()
    disk = copy.deepcopy(node.disk)
    await node.boot()
    await asyncio.sleep(0.5)
    return disk


async def restart(node: SimNode, disk: MemoryDisk | None = None) -> None:
    await node.crash()
    node.disk = disk or node.disk
    await node.boot()


async def write(leader: SimNode) -> None:
    assert isinstance(await leader.put(b"k", b"new"), Results)
    await asyncio.sleep(0.1)  # every reachable follower acknowledges it


def barred(node: SimNode) -> set[int]:
    return {group for group, replica in node.multiraft.core.replicas.items() if replica.raw.barred}


async def assert_recovers(world: World, node: SimNode, *, version: int = 1) -> None:
    await asyncio.sleep(5)
    check_ranges(world)
    assert not barred(node)
    assert not any(identity.damaged_at for identity in node.log.groups().values())
    assert not node.environment.disk_health.unrepaired()
    await lead_all(world, node)
    answer = await node.get(b"k", version=version)
    assert isinstance(answer, Results)
    assert isinstance(answer.results[0], Found)
    assert answer.results[0].value == b"new"


@simulated
async def test_it_does_not_elect_a_lagging_replica_after_a_restart() -> None:
    async with World() as world:
        leader, node, lagging = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await lagging.crash()
        await write(leader)
        await restart(node, old)
        with deaf_for(leader, SHARD):
            await world.until(lambda: node.replica.healing.damaged)
            await leader.crash()
        await restart(node)
        await lagging.boot()
        await asyncio.sleep(5)
        assert not world.leaders()
        await leader.boot()
        await assert_recovers(world, node)


@simulated
async def test_it_remains_as_a_finding() -> None:
    async with World() as world:
        leader, node, _ = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await write(leader)
        await restart(node, old)
        await assert_recovers(world, node)
        assert [(one.shard, one.repair) for one in node.environment.disk_health.findings] == [(SHARD, "rebuilt")]


@simulated
async def test_evidence_in_one_hibernating_group_suspends_the_others() -> None:
    async with World(more=2) as world:
        leader, node, _ = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await write(leader)
        await world.until(lambda: all(one.raw.asleep for one in leader.multiraft.core.replicas.values()))
        await restart(node, old)
        with deaf_for(node, 1), deaf_for(node, FIRST_MORE):
            await asyncio.sleep(3)
            await restart(node)
        assert barred(node) == {1, FIRST_MORE}
        await assert_recovers(world, node)


@simulated
async def test_the_leader_keeps_the_evidence_until_the_marks_are_durable() -> None:
    async with World() as world:
        leader, node, _ = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await write(leader)
        old.latency = lambda: 60.0
        await restart(node, old)
        await asyncio.sleep(1)
        assert barred(node) == {1, SHARD}
        assert leader.replica.status().progress[node.replica.replica_id].match == leader.replica.raw.last_index
        old.latency = lambda: 0.001
        await restart(node)
        assert not barred(node)
        await world.until(lambda: barred(node) == {1, SHARD})
        await assert_recovers(world, node)


@pytest.mark.parametrize("stale_entries", [1, 2, 10])
@simulated
async def test_uncommitted_entries_in_the_copy_are_never_applied(stale_entries: int) -> None:
    async with World() as world:
        node = await world.leader()
        world.isolate(node)
        for _ in range(stale_entries):
            node.put(b"k", b"uncommitted")
            await asyncio.sleep(0.01)
        old = await copy_disk(node)
        leader = await world.leader(among=world.others(node))
        world.network.heal()
        await write(leader)
        await asyncio.sleep(3)
        await restart(node, old)
        await world.until(lambda: SHARD in barred(node))
        await assert_recovers(world, node)


@pytest.mark.parametrize("by_snapshot", [False, True])
@simulated
async def test_a_shard_created_after_the_copy_starts_suspended(
    by_snapshot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 500 if by_snapshot else 1 << 20)
    async with World(flush_interval_ms=100) as world:
        leader, node, _ = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await write(leader)
        assert isinstance(await split_at(leader, b"m", CHILD), Results)
        await fill(leader, b"a", version=2)
        await asyncio.sleep(1)
        await restart(node, old)
        with deaf_for(node, CHILD):
            await asyncio.sleep(2)
            assert (replica_of(node, CHILD) is None) == by_snapshot
            ids = {place: number for number, place in leader.multiraft.led(CHILD).node_of.items()}
            node.multiraft.lifecycle.admit(CHILD, ids[node.node])  # as a request for its vote would
            await asyncio.sleep(0.1)
            assert barred(node) == {CHILD}
        await assert_recovers(world, node, version=2)


@pytest.mark.parametrize("voters", [1, 2])
@simulated
async def test_groups_that_need_every_vote_stay_available(voters: int) -> None:
    async with World(more=1) as world:
        leader, node, third = world.founders
        await lead_all(world, node)
        for leaving in (third, leader)[: 3 - voters]:
            await ReplicaChange(node.multiraft, FIRST_MORE, timeout_seconds=20).remove(leaving.node)
        node.replica.raw.transfer_leader(leader.replica.replica_id)
        node.multiraft.mark(node.replica)
        await asyncio.sleep(1)
        old = await copy_disk(node)
        await write(leader)
        await restart(node, old)
        with deaf_for(node, FIRST_MORE):  # the group has no evidence of its own
            await world.until(lambda: SHARD in barred(node))
        assert FIRST_MORE not in barred(node)
        await assert_recovers(world, node)


@simulated
async def test_new_replicas_are_not_suspected_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollback, "SUSPECT_MS", 3_000)
    async with World() as world:
        leader, node, _ = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await write(leader)
        await restart(node, old)
        await asyncio.sleep(2)
        assert node.multiraft.core.rollback.mark_for_new(ConfState())
        await asyncio.sleep(2)
        assert not node.multiraft.core.rollback.mark_for_new(ConfState())


@pytest.mark.parametrize("seed", range(10))
@simulated
async def test_crashes_during_the_recovery(seed: int) -> None:
    rng = random.Random(seed)
    async with World(seed=seed, more=1, flush_interval_ms=rng.choice((50, 5_000))) as world:
        leader, node, _ = world.founders
        await lead_all(world, leader)
        old = await copy_disk(node)
        await write(leader)
        assert isinstance(await split_at(leader, b"m", CHILD), Results)
        await fill(leader, b"a", version=2)
        await restart(node, old)
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0, 0.1))
            await restart(rng.choice((node, node, leader)))
        await assert_recovers(world, node, version=2)
