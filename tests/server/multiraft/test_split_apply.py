"""Applying a split when the parent's replica is lagging, removed, or was last flushed long ago.

No replica is created twice, no vote is forgotten, and no two replicas on a node ever own the same key. Each test sets
up one scenario on virtual time, by dropping one group's messages to a node.
"""

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from kvstore.base.shards import Replica as Place
from kvstore.base.shards import ReplicaRole, ShardDescriptor
from kvstore.operations import Found, Put
from kvstore.server.multiraft import flush as flush_module
from kvstore.server.multiraft.snapshots import Incoming, SnapshotOffer
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica.membership import FOUNDERS_IDS_MAX
from kvstore.server.state.shard import ShardState
from kvstore.server.transport.protocol import SnapshotRefused
from kvstore.storage.keys import LogKind, log_key
from kvstore.wire.stream import Results
from raft import ConfState
from tests.server.replica.halves import both_led, filled
from tests.server.replica.splits import (
    CHILD,
    PREFIX,
    check_ranges,
    covers_all,
    deaf_for,
    leader_of,
    mutate_shard,
    replica_of,
    shards_of,
    split_at,
)
from tests.server.replica.world import SHARD, SimNode, World, simulated
from tests.server.state.fake_store import replicated


def same_state(*nodes: SimNode, shard: int = CHILD) -> bool:
    """Whether all the nodes have the shard, with identical state."""
    states = [one.state if (one := replica_of(node, shard)) is not None else None for node in nodes]
    return (
        len({None if state is None else replicated(state.image()).meta for state in states} | {None}) == 2
        and None not in states
    )


async def write_some(world: World, shard: int, *, version: int = 2, count: int = 5) -> None:
    leader = leader_of(world, shard)
    assert leader is not None
    for number in range(count):
        answer = await mutate_shard(leader, Put(0, b"x%d" % number, b"new"), shard=shard, version=version)
        assert isinstance(answer, Results), answer


@simulated
async def test_child_of_a_parent_that_is_behind_waits_and_keeps_its_vote() -> None:
    """The child's leader causes an empty replica to be created. It votes, but its snapshot must wait for the split."""
    async with World() as world:
        leader = await filled(world)
        late = next(node for node in world.nodes.values() if node is not leader)
        with deaf_for(late, SHARD):
            await split_at(leader, b"m", CHILD)
            await both_led(world)
            await write_some(world, CHILD)
            await world.until(lambda: replica_of(late, CHILD) is not None)
            empty = replica_of(late, CHILD)
            assert empty is not None
            assert empty.state is None
            first = leader_of(world, CHILD)
            assert first is not None
            rest = next(node for node in world.nodes.values() if node not in (late, first))
            await first.crash()
            await world.until(lambda: rest.multiraft.leads(CHILD))  # needs the empty replica's vote
            term = empty.raw.term
            voted, _ = empty.log.initial_state()
            assert (voted.term, voted.vote) == (term, rest.multiraft.core.replicas[CHILD].replica_id)
            assert empty.state is None
            check_ranges(world)
            await first.boot()
        await world.until(lambda: len(shards_of(late)) == 2)
        child = replica_of(late, CHILD)
        assert child is not None
        assert child is not empty
        voted, _ = child.log.initial_state()
        assert voted.term >= term
        if voted.term == term:
            assert voted.vote == rest.multiraft.core.replicas[CHILD].replica_id
        await world.until(lambda: same_state(*world.nodes.values()))
        check_ranges(world)


@simulated
async def test_replica_added_again_waits_until_the_split_is_flushed() -> None:
    """The new replica's snapshot is durable at once.

    If the parent's flushed state still covered the whole range, a crash would restore a parent that overwrites it.
    """
    async with World() as world:
        leader = await filled(world)
        await split_at(leader, b"m", CHILD)
        _, led = await both_led(world)
        again = next(node for node in world.nodes.values() if node not in (leader, led))
        await world.until(lambda: covers_all(again) and replica_of(again, CHILD) is not None)
        assert CHILD not in again.states.shards()
        change = ReplicaChange(led.multiraft, CHILD, timeout_seconds=20)
        await change.remove(again.node)
        await ReplicaChange(led.multiraft, CHILD, timeout_seconds=20).add(again.node)
        replica = replica_of(again, CHILD)
        assert replica is not None
        assert replica.replica_id > FOUNDERS_IDS_MAX
        await write_some(world, CHILD)
        await again.crash()
        await again.boot()
        check_ranges(world)
        await world.until(lambda: same_state(*world.nodes.values()))
        await world.until(lambda: same_state(*world.nodes.values(), shard=SHARD))
        check_ranges(world)
        found, _ = again.states.scan(b"\0\0\0\1x", b"\0\0\0\1y", limit=10, bytes_max=1_000)
        assert [record.value for _, record in found] == [b"new"] * 5


@simulated
async def test_removed_child_is_not_recreated_by_the_parents_replay() -> None:
    async with World() as world:
        leader = await filled(world)
        await split_at(leader, b"m", CHILD)
        _, led = await both_led(world)
        node = next(node for node in world.nodes.values() if node not in (leader, led))
        await world.until(lambda: replica_of(node, CHILD) is not None)
        await ReplicaChange(led.multiraft, CHILD, timeout_seconds=20).remove(node.node)
        removed = replica_of(node, CHILD)
        assert removed is not None
        await world.until(lambda: removed.removed)
        node.multiraft.lifecycle.destroy(removed)
        await asyncio.sleep(0.1)
        assert not node.states.incomplete()
        await node.crash()
        await node.boot()
        assert node.multiraft.core.tombstones[CHILD] == removed.replica_id
        await world.until(lambda: same_state(*world.nodes.values(), shard=SHARD))
        assert replica_of(node, CHILD) is None
        # Replayed writes from before the split are deleted with the range.
        await world.until(lambda: not node.states.scan(b"\0\0\0\1m", b"\0\0\0\2", limit=10, bytes_max=1_000)[0])


async def cut_off_the_log(world: World, leader: SimNode) -> None:
    """Compact the parent's log, so that a node that is down now will need a snapshot from after the split."""
    for number in range(60):
        answer = await mutate_shard(leader, Put(0, b"b%d" % number, b"v" * 100), shard=SHARD, version=2)
        assert isinstance(answer, Results)
    running = [node for node in world.nodes.values() if node.running]
    for node in running:
        assert node.multiraft.flusher.begin() or node.multiraft.flusher.in_flight
    await world.until(lambda: not any(node.multiraft.flusher.in_flight for node in running))
    await write_some(world, CHILD)


@pytest.mark.parametrize("away_from", ["before the split", "behind it", "behind it, with a damaged log"])
def test_parent_healed_by_a_snapshot_from_behind_the_split(away_from: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node returns after the parent's log has been compacted past the split.

    If it went down before the split, the parent's data in the child's range is deleted, and the child also gets a
    snapshot. If it went down after the split but before a flush, the child's identity proves that the split is
    committed, so the child is recreated before the parent's snapshot arrives. If the split entry is lost too, the
    child's log has no base state: the child cannot vote until its leader has repaired it.
    """
    monkeypatch.setattr(flush_module, "LOG_KEEP_BYTES", 1_000)

    @simulated
    async def body() -> None:
        async with World() as world:
            leader = await filled(world)
            late = next(node for node in world.nodes.values() if node is not leader)
            if away_from == "before the split":
                await late.crash()
            await split_at(leader, b"m", CHILD)
            await both_led(world)
            await write_some(world, CHILD)
            if late.running:
                await world.until(lambda: same_state(*world.nodes.values()))
                await late.crash()
            await cut_off_the_log(world, leader)
            if "damaged" in away_from:
                late.disk.settle()
                late.disk.log_env.flip(log_key(SHARD, LogKind.ENTRY, 5), 3)
            await late.boot()
            if "damaged" in away_from:
                assert late.multiraft.lifecycle.split_apply.awaiting_replay
                await world.until(lambda: (one := replica_of(late, CHILD)) is not None and one.healing.damaged)
            await world.until(lambda: same_state(*world.nodes.values(), shard=SHARD), seconds=60)
            await world.until(lambda: same_state(*world.nodes.values()), seconds=60)
            child = replica_of(late, CHILD)
            assert child is not None
            await world.until(lambda: not child.healing.damaged)
            assert late.environment.metrics.snapshots_installed == (1 if away_from == "behind it" else 2)
            check_ranges(world)

    body()


@simulated
async def test_lease_mode_lets_the_child_be_led_at_once() -> None:
    """A newly created group has no earlier leader lease to wait out."""
    async with World(read_mode="lease") as world:
        leader = await filled(world)
        await split_at(leader, b"m", CHILD)
        await world.until(lambda: leader_of(world, CHILD) is not None, seconds=0.1)


@simulated
async def test_learner_of_the_parent_is_one_of_the_child() -> None:
    async with World(spare=1) as world:
        leader = await filled(world)
        spare = world.nodes["d"]
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20).add_learner(spare.node)
        await split_at(leader, b"m", CHILD)
        await both_led(world)
        await world.until(lambda: len(shards_of(spare)) == 2)
        child = replica_of(spare, CHILD)
        assert child is not None
        assert child.state is not None
        place = child.state.descriptor.replica_on(spare.node)
        assert place is not None
        assert place.role == ReplicaRole.LEARNER
        await world.until(lambda: child.role_name == "learner")
        await write_some(world, CHILD)
        await world.until(lambda: same_state(*world.nodes.values()))


@simulated
async def test_newcomer_to_the_parent_has_no_child() -> None:
    """The leader flushes first, so the snapshot holds the current parent and not the whole shard before the split."""
    async with World(spare=1) as world:
        leader = await filled(world)
        assert leader.multiraft.flusher.begin()
        await split_at(leader, b"m", CHILD)
        await both_led(world)
        spare = world.nodes["d"]
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20).add(spare.node)
        await world.until(lambda: same_state(*world.nodes.values(), shard=SHARD))
        assert replica_of(spare, CHILD) is None
        found, _ = spare.states.scan(b"\0\0\0\1m", b"\0\0\0\2", limit=10, bytes_max=1_000)
        assert not found
        answer = await leader.get(b"a", version=2)
        assert isinstance(answer, Results)
        assert isinstance(answer.results[0], Found)


@pytest.mark.parametrize("late_for", [SHARD, CHILD])
def test_replay_of_the_parent_finds_the_range_of_a_child_that_went_since(late_for: int) -> None:
    """The child's replica is removed and added again, before or after the node applies the split.

    If its range were deleted before the next flush, a replayed delete would find no key and not raise the revision, so
    this replica's revisions would diverge.
    """

    @simulated
    async def body() -> None:
        async with World() as world:
            leader = await filled(world)
            late = next(node for node in world.nodes.values() if node is not leader)
            await world.until(lambda: late.replica.state is not None and late.replica.state.revision == 9)
            assert late.multiraft.flusher.begin()
            await world.until(lambda: not late.multiraft.flusher.in_flight)
            with deaf_for(late, late_for):
                assert isinstance(await leader.delete(b"v"), Results)
                await split_at(leader, b"m", CHILD)
                _, led = await both_led(world)
                await ReplicaChange(led.multiraft, CHILD, timeout_seconds=20).remove(late.node)
                again = asyncio.create_task(ReplicaChange(led.multiraft, CHILD, timeout_seconds=20).add(late.node))
                await asyncio.sleep(0.5)
            await world.until(lambda: late.log.groups()[CHILD].replica_id > FOUNDERS_IDS_MAX)
            await world.until(lambda: not covers_all(late) and shards_of(late)[0][0] == SHARD)
            await asyncio.sleep(0.01)
            await late.crash()
            await late.boot()
            await world.until(lambda: same_state(*world.nodes.values(), shard=SHARD))
            await again
            await world.until(lambda: same_state(*world.nodes.values()))
            check_ranges(world)

    body()


@simulated
async def test_range_of_an_unwanted_child_is_not_deleted_under_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """The child's replica is removed and added again.

    Its snapshot may be on disk, with sessions still loading, when a tick deletes the data left by the parent's split.
    """
    async with World() as world:
        leader = await filled(world)
        late = next(node for node in world.nodes.values() if node is not leader)
        split_apply, snapshots = late.multiraft.lifecycle.split_apply, late.multiraft.snapshots
        delete_unwanted, load = split_apply.delete_unwanted, snapshots._load
        loaded: list[int] = []

        async def load_behind_a_tick(incoming: Incoming, offer: SnapshotOffer) -> None:
            if offer.group == CHILD:
                assert split_apply._unwanted
                delete_unwanted()
                loaded.append(offer.to_id)
            await load(incoming, offer)

        monkeypatch.setattr(split_apply, "delete_unwanted", lambda: None)
        monkeypatch.setattr(snapshots, "_load", load_behind_a_tick)
        with deaf_for(late, SHARD):
            await split_at(leader, b"m", CHILD)
            _, led = await both_led(world)
            await ReplicaChange(led.multiraft, CHILD, timeout_seconds=20).remove(late.node)
            again = asyncio.create_task(ReplicaChange(led.multiraft, CHILD, timeout_seconds=20).add(late.node))
            await asyncio.sleep(0.5)
        await again
        await world.until(lambda: same_state(*world.nodes.values()))
        assert loaded
        await asyncio.sleep(0.1)
        here, there = (
            node.states.scan(b"\0\0\0\1m", b"\0\0\0\2", limit=100, bytes_max=10_000)[0] for node in (late, led)
        )
        assert here
        assert here == there
        check_ranges(world)


@simulated
async def test_of_two_snapshots_that_overlap_and_come_at_once_the_second_is_refused() -> None:
    """The first snapshot's range is marked incomplete on disk only after a log commit."""
    async with World(spare=1) as world:
        spare = world.nodes["d"]
        ended = asyncio.Event()

        async def no_chunks() -> AsyncIterator[tuple[int, bytes]]:
            await ended.wait()
            raise ConnectionError
            yield 0, b""

        offers = []
        for group, start in ((50, b"a"), (51, b"m")):
            place = Place(spare.node, 1_001)
            shard = ShardDescriptor(group, 1, PREFIX + start, PREFIX + b"z", version=2, conf=1, replicas=(place,))
            state = ShardState.create(
                group, shard, ConfState((1_001,)), applied_index=9, applied_term=1, stamp=0, store=spare.states
            )
            offers.append(SnapshotOffer(group, 1_002, 1_001, 1, state.image(), shard.start, shard.end))
            spare.multiraft.lifecycle.admit(group, 1_001)
        await world.until(lambda: {50, 51} <= spare.multiraft.core.replicas.keys())
        first, second = (
            asyncio.create_task(spare.multiraft.on_snapshot("x", msgspec.msgpack.encode(offer), no_chunks()))
            for offer in offers
        )
        with pytest.raises(SnapshotRefused, match="overlaps"):
            await asyncio.wait_for(second, 1.0)
        assert spare.multiraft.snapshots.incoming.keys() == {50}
        ended.set()
        with pytest.raises(ConnectionError):
            await first
