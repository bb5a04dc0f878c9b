"""Races between a merge and other merges, membership changes, hibernation, backups and delayed requests.

Uses the setup of test_merge, which covers merges in isolation.
"""

import asyncio

import pytest

from kvstore.base.errors import Code, KVError
from kvstore.operations import Put
from kvstore.server.multiraft import flush
from kvstore.server.multiraft.backup.pieces import ShardBackups
from kvstore.server.placement.execution import shard_merge
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.state.command import CommitMerge
from kvstore.wire.stream import Refused, Results
from tests.server.replica.halves import assert_whole, both_led, freeze, halves, is_whole, prepare
from tests.server.replica.merges import Mergers
from tests.server.replica.splits import (
    CHILD,
    check_ranges,
    covers_all,
    deaf_for,
    fill,
    mutate_shard,
    shards_of,
    split_at,
)
from tests.server.replica.world import SHARD, SimNode, World, simulated


async def three(world: World) -> tuple[SimNode, Mergers]:
    """SHARD [.., g), CHILD + 1 [g, m), CHILD [m, ..)."""
    leader, mergers = await halves(world)
    assert isinstance(await split_at(leader, b"g", CHILD + 1), Results)
    await both_led(world, CHILD + 1)
    return leader, mergers


@simulated
async def test_a_target_that_was_taken_in_itself_lets_its_source_continue() -> None:
    async with World() as world:
        leader, mergers = await three(world)
        await freeze(world, mergers, target=CHILD + 1)
        write = mutate_shard(leader, Put(0, b"z", b"1"), shard=CHILD, version=2, timeout_ms=8_000)
        await freeze(world, mergers, source=CHILD + 1)
        middle = leader.multiraft.core.replicas[CHILD + 1]
        await world.until(lambda: all(CHILD + 1 in node.multiraft.core.frozen for node in world.nodes.values()))
        assert middle.state is not None
        assert middle.state.merging is not None
        merging = middle.state.merging
        commit = CommitMerge(
            merging.target_version,
            merging.target_conf,
            middle.state.descriptor,
            index=merging.index,
            term=merging.term,
        )
        await shard_merge.step(leader.multiraft, leader.replica, commit)
        assert [group for group, _, _ in shards_of(leader)] == [SHARD, CHILD]
        mergers.delayed = set()
        assert isinstance(await write, Results)
        assert isinstance(await leader.get(b"z", shard=CHILD, version=2), Results)
        await mergers.merge(SHARD, CHILD)
        await world.until(lambda: is_whole(world))


@simulated
async def test_three_adjacent_shards_merge_in_either_order() -> None:
    async with World(flush_interval_ms=200) as world:
        _, mergers = await three(world)
        both = await asyncio.gather(
            mergers.merge(SHARD, CHILD + 1), mergers.merge(CHILD + 1, CHILD), return_exceptions=True
        )
        assert not all(isinstance(one, Exception) for one in both), both
        await world.until(lambda: not any(node.multiraft.core.frozen for node in world.nodes.values()))
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        check_ranges(world)


@simulated
async def test_a_change_of_the_targets_replicas_calls_the_merge_off() -> None:
    async with World(spare=1) as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=5).add_learner(world.nodes["d"].node)
        mergers.delayed = set()
        await world.until(lambda: not leader.multiraft.core.frozen)
        assert isinstance(await leader.get(b"y", shard=CHILD, version=2), Results)
        check_ranges(world)


@simulated
async def test_a_frozen_shard_that_fell_asleep_is_taken_in() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        await world.until(lambda: leader.multiraft.core.replicas[CHILD].raw.asleep and leader.replica.raw.asleep)
        mergers.delayed = set()
        await assert_whole(world, 3, a=b"old", y=b"old")


@simulated
async def test_a_backup_that_waits_at_a_frozen_shard_learns_where_its_keys_are() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        follower = next(node for node in world.nodes.values() if node is not leader)
        opening = [
            asyncio.ensure_future(ShardBackups(one.multiraft).open(CHILD, b"m", b"")) for one in (leader, follower)
        ]
        await asyncio.sleep(0.2)
        mergers.delayed = set()
        for result in await asyncio.gather(*opening, return_exceptions=True):
            assert isinstance(result, KVError)
            assert result.code in (Code.STALE_ROUTE, Code.UNAVAILABLE)
        backup = await ShardBackups(follower.multiraft).open(SHARD, b"m", b"")
        assert (backup.start[4:], backup.descriptor.version) == (b"m", 3)
        backup.close()


@simulated
async def test_a_target_split_again_at_the_same_key_does_not_deny_the_merge() -> None:
    """Otherwise the source's leader, having lost the first response, would unfreeze the source."""
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        state = leader.multiraft.core.replicas[CHILD].state
        assert state is not None
        merging, source = state.merging, state.descriptor
        assert merging is not None
        mergers.delayed = set()
        await world.until(lambda: is_whole(world))
        assert isinstance(await split_at(leader, b"m", CHILD + 1), Results)
        await both_led(world, CHILD + 1)
        assert await shard_merge.bar(leader.multiraft, leader.multiraft.core.replicas[SHARD], merging, source)
        await mergers.merge(SHARD, CHILD + 1)
        assert await shard_merge.bar(leader.multiraft, leader.multiraft.core.replicas[SHARD], merging, source)


@simulated
async def test_a_shard_that_came_of_the_whole_waits_until_the_target_has_taken_the_source_in() -> None:
    """The new shard's snapshot would delete the source, and the target would wait for it indefinitely."""
    async with World(flush_interval_ms=100) as world:
        leader, mergers = await halves(world)
        follower = next(node for node in world.nodes.values() if node is not leader)
        with deaf_for(follower, SHARD):
            await mergers.merge(SHARD, CHILD)
            assert isinstance(await split_at(leader, b"m", CHILD + 1), Results)
            await both_led(world, CHILD + 1)
            await world.until(lambda: CHILD + 1 in follower.multiraft.core.replicas)
            await asyncio.sleep(2.0)
            assert [group for group, _, _ in shards_of(follower)] == [SHARD, CHILD]
            assert isinstance(await mutate_shard(leader, Put(0, b"b", b"1"), shard=SHARD, version=4), Results)
        await world.until(lambda: follower.replica.state is not None and follower.replica.state.descriptor.version == 4)
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        check_ranges(world)
        assert follower.environment.metrics.damaged_records == 0


@simulated
async def test_a_shard_that_came_of_the_whole_does_not_wait_for_a_target_that_got_a_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 500)
    async with World(flush_interval_ms=100) as world:
        leader, mergers = await halves(world)
        follower = next(node for node in world.nodes.values() if node is not leader)
        with deaf_for(follower, SHARD), deaf_for(follower, CHILD + 1):
            await mergers.merge(SHARD, CHILD)
            assert isinstance(await split_at(leader, b"m", CHILD + 1), Results)
            await both_led(world, CHILD + 1)
            await fill(leader, b"b", version=4)
            await asyncio.sleep(1.0)
        await world.until(lambda: [group for group, _, _ in shards_of(follower)] == [SHARD, CHILD + 1])
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        await world.until(lambda: follower.log.groups()[CHILD].tombstone)
        metrics = follower.environment.metrics
        assert (metrics.damaged_records, metrics.snapshots_installed) == (0, 2)


@simulated
async def test_a_leader_that_was_cut_off_while_it_froze_its_shard_serves_it_when_it_leads_again() -> None:
    """The next leader's first entry shows that the PrepareMerge was lost. The log may never reach its index again."""
    async with World() as world:
        leader, _ = await halves(world)
        replica = leader.multiraft.core.replicas[CHILD]
        prepared = prepare(world)
        world.isolate(leader)
        writes = []
        for number in range(3):
            writes.append(mutate_shard(leader, Put(0, b"x%d" % number, b"lost"), shard=CHILD, version=2))
            await asyncio.sleep(0.005)
        freezing = asyncio.create_task(shard_merge.step(leader.multiraft, replica, prepared))
        await asyncio.sleep(0.005)
        assert [one.admin for one in replica.proposals.proposed] == [None, None, None, prepared]
        await world.until(lambda: any(node.multiraft.leads(CHILD) for node in world.others(leader)))
        world.network.heal()
        for write in writes:
            answer = await write
            assert isinstance(answer, Refused)
            assert (answer.code, answer.definite) == (Code.NOT_LEADER, True)
        with pytest.raises(KVError):
            await freezing
        other = next(node for node in world.others(leader) if node.multiraft.leads(CHILD))
        await world.until(lambda: replica.raw.applied == other.multiraft.core.replicas[CHILD].raw.commit)
        other.multiraft.core.replicas[CHILD].raw.transfer_leader(replica.replica_id)
        other.multiraft.mark(other.multiraft.core.replicas[CHILD])
        await world.until(lambda: replica.leads is not None)
        assert isinstance(await mutate_shard(leader, Put(0, b"x", b"new"), shard=CHILD, version=2), Results)
        assert isinstance(await leader.get(b"x", shard=CHILD, version=2), Results)
