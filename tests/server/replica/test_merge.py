"""Merges in a running cluster: nothing is lost or applied twice, and concurrent requests wait.

Uses three nodes on virtual time. Each test sets up one scenario, such as a crash or loss at one merge step, and checks
all replicas.
"""

import asyncio

import msgspec
import pytest

from kvstore.base.errors import Code, Conflict, KVError
from kvstore.operations import Put, encode
from kvstore.server.multiraft import flush
from kvstore.server.multiraft.merge_apply import MergeApply
from kvstore.server.placement.execution import shard_merge
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.placement.execution.shard_split import ShardSplit
from kvstore.server.state.command import CommitMerge, Write, encode_payload
from kvstore.server.transport.protocol import GroupMessage
from kvstore.storage.protocol import SnapshotHeader
from kvstore.wire.stream import Refused, Results
from tests.server.replica.halves import SESSION, assert_whole, both_led, filled, freeze, halves, is_whole, prepare
from tests.server.replica.splits import (
    CHILD,
    check_ranges,
    covers_all,
    deaf_for,
    fill,
    leader_of,
    mutate_shard,
    replica_of,
    shards_of,
    split_at,
)
from tests.server.replica.world import SHARD, World, simulated

# -- successful merges


@simulated
async def test_the_whole_continues_with_what_both_had() -> None:
    async with World(flush_interval_ms=300) as world:
        leader, mergers = await halves(world)
        stamp = leader.router.stamp_ms()
        reported = []
        for shard, put in ((SHARD, Put(7, b"b", b"1")), (CHILD, Put(8, b"x", b"2")), (CHILD, Put(9, b"x", b"3"))):
            answer = await mutate_shard(leader, put, shard=shard, version=2, session=SESSION, issued_at=stamp)
            assert isinstance(answer, Results)
            reported.append((put, answer.results[0]))
        assert await mergers.merge(SHARD, CHILD) == {"shard": SHARD, "absorbed": CHILD}
        await assert_whole(world, 3, a=b"old", b=b"1", x=b"3", y=b"old")
        for put, result in reported:
            again = await mutate_shard(leader, put, shard=SHARD, version=3, session=SESSION, issued_at=stamp)
            assert isinstance(again, Results)
            assert again.results == [result]
        for node in world.nodes.values():
            state = node.replica.state
            assert state is not None
            assert (state.revision, state.descriptor.version) == (11, 3)
            assert node.environment.metrics.merges == 1


@simulated
async def test_split_again_and_merged_again() -> None:
    async with World(flush_interval_ms=200) as world:
        leader, mergers = await halves(world)
        for turn in range(4):
            await mergers.merge(SHARD, CHILD + turn)
            version = 3 + 2 * turn
            assert isinstance(await leader.get(b"y", version=version), Results)
            assert isinstance(await split_at(leader, b"k", CHILD + turn + 1), Results)
            await both_led(world, CHILD + turn + 1)
        check_ranges(world)


@simulated
async def test_the_targets_leader_may_be_another_node() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        leader.multiraft.core.replicas[CHILD].transfer_away()
        leader.multiraft.mark(leader.multiraft.core.replicas[CHILD])
        await world.until(lambda: leader_of(world, CHILD) not in (None, leader))
        await mergers.merge(SHARD, CHILD)
        await assert_whole(world, 3, a=b"old", y=b"old")


# -- requests during a merge


@simulated
async def test_requests_wait_while_a_shard_is_frozen_and_learn_of_the_whole() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        assert await freeze(world, mergers) is leader
        write = mutate_shard(leader, Put(0, b"z", b"1"), shard=CHILD, version=2, timeout_ms=5_000)
        read = leader.get(b"y", shard=CHILD, version=2)
        stale = leader.get(b"y", shard=CHILD, version=2, max_staleness_ms=60_000)
        await asyncio.sleep(0.3)
        assert not write.done()
        assert not read.done()
        assert not stale.done()
        mergers.delayed = set()
        for answer in (await write, await read, await stale):
            assert isinstance(answer, Refused)
            assert (answer.code, answer.definite) == (Code.STALE_ROUTE, True)
            assert [(route.id, route.version, route.end) for route in answer.routes] == [(SHARD, 3, b"")]
        assert isinstance(await mutate_shard(leader, Put(0, b"z", b"1"), shard=SHARD, version=3), Results)


@simulated
async def test_requests_continue_when_the_merge_is_called_off() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        write = mutate_shard(leader, Put(0, b"z", b"1"), shard=CHILD, version=2, timeout_ms=5_000)
        read = leader.get(b"y", shard=CHILD, version=2)
        assert isinstance(await split_at(leader, b"d", CHILD + 1), Results), "the target has another epoch now"
        mergers.delayed = set()
        assert isinstance(await write, Results)
        assert isinstance(await read, Results)
        assert not leader.multiraft.core.frozen
        await mergers.merge(CHILD + 1, CHILD)
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        assert [group for group, _, _ in shards_of(leader)] == [SHARD, CHILD + 1]


@simulated
async def test_deadlines_hold_while_a_shard_is_frozen() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        write = await mutate_shard(leader, Put(0, b"z", b"1"), shard=CHILD, version=2, timeout_ms=100)
        read = await leader.get(b"y", shard=CHILD, version=2, timeout_ms=100)
        for answer in (write, read):
            assert isinstance(answer, Refused)
            assert answer.definite
        mergers.delayed = set()
        await world.until(lambda: is_whole(world))


@simulated
async def test_a_write_behind_the_freeze_in_the_log_is_refused_and_done_once() -> None:
    """A new leader can append such a write before it knows that its log holds its predecessor's PrepareMerge."""
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        replica = leader.multiraft.core.replicas[CHILD]
        await world.until(lambda: all(one.multiraft.core.frozen for one in world.nodes.values()))
        write = Write(2, b"", 0, 0, msgspec.Raw(encode([Put(0, b"z", b"lost")])))
        replica.raw.propose(encode_payload(0, [write]))
        leader.multiraft.mark(replica)
        mergers.delayed = set()
        await world.until(lambda: is_whole(world))
        found = await leader.get(b"z", version=3)
        assert isinstance(found, Results)
        assert found.results == [None]


# -- rejected merges


@simulated
async def test_requests_that_a_freezing_shard_refuses() -> None:
    async with World(spare=1) as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        split = await split_at(leader, b"s", CHILD + 1, shard=CHILD)
        assert isinstance(split, Refused)
        assert split.code == Code.CONFLICT
        with pytest.raises(Conflict):
            await ReplicaChange(leader.multiraft, CHILD, timeout_seconds=1).add(world.nodes["d"].node)
        with pytest.raises(KVError):
            await shard_merge.step(leader.multiraft, leader.multiraft.core.replicas[CHILD], prepare(world))
        mergers.delayed = set()
        await world.until(lambda: is_whole(world, among=world.founders))


@simulated
async def test_shards_on_unlike_nodes_are_not_merged() -> None:
    async with World(spare=1) as world:
        leader, mergers = await halves(world)
        await ReplicaChange(leader.multiraft, CHILD, timeout_seconds=5).add(world.nodes["d"].node)
        with pytest.raises(Conflict):
            await mergers.merge(SHARD, CHILD)
        assert not leader.multiraft.core.frozen


@simulated
async def test_a_shard_with_a_replica_that_is_down_is_not_frozen() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        other = next(node for node in world.nodes.values() if node is not leader)
        await mergers.crash(other)
        await asyncio.sleep(1.0)
        with pytest.raises(KVError, match="down or far behind"):
            await mergers.merge(SHARD, CHILD)
        assert isinstance(await leader.get(b"y", shard=CHILD, version=2), Results)


@simulated
async def test_a_split_that_its_caller_cancels_does_not_stop_the_node() -> None:
    async with World() as world:
        leader = await filled(world)

        async def new_id() -> int:
            return CHILD

        task = asyncio.create_task(ShardSplit(leader.multiraft, SHARD).run(b"m", new_id))
        await leader.multiraft.until(lambda: bool(leader.replica.proposals.proposed))
        task.cancel()
        await world.until(lambda: all(covers_all(node) and len(shards_of(node)) == 2 for node in world.nodes.values()))
        assert not leader.fatal


# -- crashes


@simulated
async def test_the_next_leader_ends_a_merge_whose_leader_is_gone() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        await world.until(lambda: all(CHILD in node.multiraft.core.frozen for node in world.nodes.values()))
        await mergers.crash(leader)
        mergers.delayed = set()
        left = world.others(leader)
        # With a replica down, it cannot be confirmed that all hold the PrepareMerge, so the merge is aborted.
        await world.until(lambda: not any(node.multiraft.core.frozen for node in left), seconds=30)
        _, child = await both_led(world)
        assert isinstance(await child.get(b"y", shard=CHILD, version=2), Results)
        await leader.boot()
        mergers.look()
        await world.until(lambda: not leader.multiraft.core.frozen and covers_all(leader))
        await mergers.merge(SHARD, CHILD)
        await assert_whole(world, 4, a=b"old", y=b"old")


@simulated
async def test_crash_of_all_before_the_whole_is_flushed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both shards are loaded again, and the target's replay repeats the merge."""
    async with World() as world:
        leader, mergers = await halves(world)
        for shard in (SHARD, CHILD):  # a merge reads the flushed halves
            assert await leader.multiraft.snapshots.verify(leader.multiraft.core.replicas[shard])
        monkeypatch.setattr(flush.Flusher, "tick", lambda *_: None)
        await mergers.merge(SHARD, CHILD)
        assert isinstance(await mutate_shard(leader, Put(0, b"x", b"behind"), shard=SHARD, version=3), Results)
        await world.until(lambda: is_whole(world))
        for node in world.nodes.values():
            assert not node.log.groups()[CHILD].tombstone
            await mergers.crash(node)
        monkeypatch.undo()
        for node in world.nodes.values():
            await node.boot()
        mergers.look()
        await assert_whole(world, 3, a=b"old", m=b"old", y=b"old", x=b"behind")


@simulated
async def test_crash_between_the_flush_and_the_tombstone(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        bury = MergeApply._write_tombstone
        monkeypatch.setattr(MergeApply, "_write_tombstone", lambda *_: None)
        await mergers.merge(SHARD, CHILD)
        assert isinstance(await mutate_shard(leader, Put(0, b"x", b"behind"), shard=SHARD, version=3), Results)
        await world.until(lambda: all(CHILD not in node.states.shards() for node in world.nodes.values()))
        await world.until(lambda: not any(node.multiraft.flusher.in_flight for node in world.nodes.values()))
        for node in world.nodes.values():
            await mergers.crash(node)
        monkeypatch.setattr(MergeApply, "_write_tombstone", bury)
        for node in world.nodes.values():
            assert not node.log.groups()[CHILD].tombstone
            await node.boot()
        mergers.look()
        await assert_whole(world, 3, a=b"old", m=b"old", y=b"old", x=b"behind")


@simulated
async def test_a_source_that_knows_too_little_is_informed_by_its_target(monkeypatch: pytest.MonkeyPatch) -> None:
    """The source replica holds the PrepareMerge, but its own group never delivers the commit index."""
    async with World() as world:
        leader, mergers = await halves(world)
        follower = next(node for node in world.nodes.values() if node is not leader)
        replica = replica_of(follower, CHILD)
        assert replica is not None
        await world.until(lambda: replica.raw.commit == leader.multiraft.led(CHILD).raw.last_index)
        before = replica.raw.commit
        core = follower.multiraft.core
        deliver = core.on_messages

        def without_new_commits(node: str, messages: list[GroupMessage]) -> None:
            deliver(node, [one for one in messages if one.group != CHILD or one.message.commit <= before])

        monkeypatch.setattr(core, "on_messages", without_new_commits)
        await freeze(world, mergers)
        await world.until(lambda: replica.raw.durable_index > before)
        assert replica.raw.commit == before
        assert not replica.is_frozen
        mergers.delayed = set()
        await world.until(lambda: is_whole(world))
        assert follower.environment.metrics.snapshots_installed == 0
        await assert_whole(world, 3, a=b"old", y=b"old")


@simulated
async def test_a_target_that_gets_a_snapshot_of_the_whole_clears_the_source_away(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 500)
    async with World(flush_interval_ms=100) as world:
        leader, mergers = await halves(world)
        follower = next(node for node in world.nodes.values() if node is not leader)
        with deaf_for(follower, SHARD):
            await mergers.merge(SHARD, CHILD)
            await fill(leader, b"x", version=3)
            await asyncio.sleep(1.0)
            assert [group for group, _, _ in shards_of(follower)] == [SHARD, CHILD]
        await assert_whole(world, 3, a=b"old", y=b"old", x39=b"v" * 100)
        assert follower.environment.metrics.snapshots_installed >= 1


@simulated
async def test_a_source_that_can_not_be_had_is_healed_by_a_snapshot_of_the_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On one node the frozen source is never handed over to the target, as if its disk had been damaged."""
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 500)
    async with World(flush_interval_ms=100) as world:
        leader, mergers = await halves(world)
        follower = next(node for node in world.nodes.values() if node is not leader)
        hand_over = follower.multiraft.core.applier.hand_over
        follower.multiraft.core.applier.hand_over = lambda target, commit, index: None
        await mergers.merge(SHARD, CHILD)
        await world.until(lambda: SHARD in follower.environment.work.held)
        await fill(leader, b"x", version=3)
        await world.until(lambda: follower.environment.metrics.snapshots_installed >= 1, seconds=60)
        follower.multiraft.core.applier.hand_over = hand_over
        await assert_whole(world, 3, a=b"old", y=b"old", x39=b"v" * 100)


@simulated
async def test_a_source_that_lost_its_state_is_cleared_away_by_a_snapshot_of_the_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The source replica's disk was damaged, and its repair snapshot was cut short when its leader was merged."""
    monkeypatch.setattr(flush, "LOG_KEEP_BYTES", 500)
    async with World(flush_interval_ms=100) as world:
        leader, mergers = await halves(world)
        follower = next(node for node in world.nodes.values() if node is not leader)
        await freeze(world, mergers)
        source = replica_of(follower, CHILD)
        assert source is not None
        assert source.state is not None
        start, end = source.state.descriptor.start, source.state.descriptor.end
        await world.until(lambda: source.raw.durable_index == source.raw.last_index and CHILD in leader.states.shards())
        with deaf_for(follower, CHILD):
            follower.multiraft.lifecycle.reload_without_state(source)
            image = leader.states.shards()[CHILD]
            follower.states.install_begin(SnapshotHeader(CHILD, image, start, end), lambda: None)
            mergers.delayed = set()
            await world.until(lambda: SHARD in follower.environment.work.held)
            await fill(leader, b"x", version=3)
            await world.until(lambda: follower.environment.metrics.snapshots_installed >= 1, seconds=60)
        await assert_whole(world, 3, a=b"old", y=b"old", x39=b"v" * 100)
        assert not follower.states.incomplete()


@simulated
async def test_a_source_that_lost_its_log_does_not_keep_the_node_busy() -> None:
    async with World() as world:
        leader, mergers = await halves(world)
        await freeze(world, mergers)
        core, target, source = leader.multiraft.core, leader.replica, leader.multiraft.core.replicas[CHILD]
        assert source.state is not None
        commit = CommitMerge(2, 1, source.state.descriptor, index=source.raw.last_index + 1, term=source.raw.term)
        core.dirty.clear()
        assert leader.multiraft.lifecycle.merge_apply.hand_over(target, commit, 100) is None
        assert CHILD not in core.dirty, "each turn would bring on the next"
        mergers.delayed = set()
        await world.until(lambda: is_whole(world))
