"""Splits in a running cluster: both halves keep serving, and nothing is lost or applied twice.

Uses three nodes on virtual time. Each test sets up one scenario and checks all replicas.
"""

import asyncio
from typing import Any

import pytest

from kvstore.base.errors import Code
from kvstore.operations import Batch, Failure, Found, Put
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.splits import apply_split
from kvstore.server.state.shard_meta import CHILD_FIRST_TERM
from kvstore.wire.stream import Refused, Results
from raft import Role
from tests.server.replica.halves import SESSION, both_led, filled
from tests.server.replica.splits import (
    CHILD,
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


@simulated
async def test_a_split_is_soon_stored_as_committed() -> None:
    """A commit index is normally sent and stored lazily, which is unsafe for a split.

    Without a majority, a log is recovered only up to a shard change that is not known to be committed. That would lose
    the acknowledged puts after it.
    """
    async with World() as world:
        leader = await filled(world)
        assert isinstance(await split_at(leader, b"m", CHILD), Results)
        split_index = leader.replica.raw.commit
        written = await mutate_shard(leader, Put(0, b"a", b"behind it"), shard=SHARD, version=2)
        assert isinstance(written, Results)
        await world.until(lambda: all(node.replica.raw.commit > split_index for node in world.nodes.values()))
        await asyncio.sleep(0.01)
        for node in world.nodes.values():
            hard_state, _ = node.replica.log.initial_state()
            assert hard_state.commit >= split_index, node.name


@simulated
async def test_both_halves_continue_with_what_was_there() -> None:
    async with World() as world:
        leader = await filled(world)
        answer = await split_at(leader, b"m", CHILD)
        assert isinstance(answer, Results)
        assert answer.results == [CHILD]
        check_ranges(world)
        parent, child = await both_led(world)
        assert child is parent
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        for key, shard in ((b"a", SHARD), (b"k", SHARD), (b"m", CHILD), (b"y", CHILD)):
            found = await child.get(key, shard=shard, version=2)
            assert isinstance(found, Results)
            assert isinstance(found.results[0], Found)
        for node in world.nodes.values():
            left, right = (replica_of(node, one) for one in (SHARD, CHILD))
            assert left is not None and left.state is not None
            assert right is not None and right.state is not None
            assert [one.node for one in right.state.descriptor.replicas] == [
                one.node for one in left.state.descriptor.replicas
            ]
            assert right.state.revision == left.state.revision == 9
        written = await mutate_shard(child, Put(0, b"z", b"new"), shard=CHILD, version=2)
        assert isinstance(written, Results)
        assert written.results == [10]


@simulated
async def test_child_is_led_from_its_first_moment() -> None:
    """No election is held: the split gives the child's first term to the replica on the parent leader's node."""
    async with World() as world:
        leader = await filled(world)
        elections = sum(node.environment.metrics.elections for node in world.nodes.values())
        assert isinstance(await split_at(leader, b"m", CHILD), Results)
        child = replica_of(leader, CHILD)
        assert child is not None
        assert child.is_leader
        _, led = await both_led(world)
        assert led is leader
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        await write_to(led, b"x")
        assert child.raw.term == CHILD_FIRST_TERM
        assert sum(node.environment.metrics.elections for node in world.nodes.values()) == elections
        # Each replica has voted for itself, so a candidate in this term (an older release) gets no votes.
        replicas = [replica for node in world.nodes.values() if (replica := replica_of(node, CHILD)) is not None]
        assert [replica.raw.status().vote for replica in replicas] == [one.replica_id for one in replicas]


@simulated
async def test_child_whose_first_leader_dies_unheard_is_led_as_soon_as_its_parent() -> None:
    """The child's other replicas campaign early even though they never heard from the leader that crashed."""
    async with World() as world:
        leader = await filled(world)
        others = world.others(leader)
        with deaf_for(others[0], CHILD), deaf_for(others[1], CHILD):
            await split_at(leader, b"m", CHILD)
            await world.until(lambda: all(replica_of(node, CHILD) is not None for node in others))
            died = asyncio.get_running_loop().time()
            await leader.crash()
        _, led = await both_led(world)
        assert asyncio.get_running_loop().time() - died < 0.15  # the election timeout is at least 300 ms
        await write_to(led, b"x")


def test_only_the_proposer_of_a_split_leads_the_childs_first_term(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The proposer crashes while the child exists only in its memory.

    The parent's next leader applies the same split, and must not claim a term that the proposer may have led.
    """

    @simulated
    async def body() -> None:
        async with World() as world:
            leader = await filled(world)
            parent = leader.replica

            def apply_and_die(replica: Replica, *arguments: Any) -> None:
                apply_split(replica, *arguments)
                if replica is parent:
                    leader.multiraft.halt()

            monkeypatch.setattr("kvstore.server.replica.apply.apply_split", apply_and_die)
            split_at(leader, b"m", CHILD)
            await world.until(lambda: replica_of(leader, CHILD) is not None)
            first = replica_of(leader, CHILD)
            assert first is not None
            assert (first.raw.role, first.raw.term) == (Role.LEADER, CHILD_FIRST_TERM)
            await leader.crash()
            _, led = await both_led(world)
            child = replica_of(led, CHILD)
            assert child is not None
            assert child.raw.term > CHILD_FIRST_TERM
            await write_to(led, b"x")
            await leader.boot()
            await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
            assert leader_of(world, CHILD) is led

    body()


async def write_to(node: SimNode, key: bytes) -> None:
    """In the child."""
    assert isinstance(await mutate_shard(node, Put(0, key, b"new"), shard=CHILD, version=2), Results)


@simulated
async def test_wrong_epoch_is_refused_with_both_routes() -> None:
    async with World() as world:
        leader = await filled(world)
        in_flight = split_at(leader, b"m", CHILD)
        # In the same iteration, so the write follows the split in the log and is rejected at apply time.
        behind = mutate_shard(leader, Put(0, b"x", b"1"), shard=SHARD, version=1)
        assert isinstance(await in_flight, Results)
        assert behind.done(), "it need not wait for its own entry"
        old_epoch = await mutate_shard(leader, Put(0, b"a", b"1"), shard=SHARD, version=1)
        for answer in (await behind, await leader.get(b"x"), old_epoch):
            assert isinstance(answer, Refused)
            assert answer.code == Code.STALE_ROUTE
            assert answer.definite
        refused = await behind
        assert isinstance(refused, Refused)
        assert {route.id for route in refused.routes} == {SHARD, CHILD}
        assert not isinstance(await leader.get(b"x", shard=CHILD, version=1), Results)


@simulated
async def test_answer_known_to_the_parent_is_known_to_the_child() -> None:
    async with World() as world:
        leader = await filled(world)
        stamp = leader.router.stamp_ms()
        puts = (Put(7, b"b", b"1"), Put(8, b"x", b"1"))
        first = await mutate_shard(leader, *puts, shard=SHARD, version=1, session=SESSION, issued_at=stamp)
        assert isinstance(first, Results)
        await split_at(leader, b"m", CHILD)
        _, child = await both_led(world)
        for shard, put, result in zip((SHARD, CHILD), puts, first.results, strict=True):
            again = await mutate_shard(child, put, shard=shard, version=2, session=SESSION, issued_at=stamp)
            assert isinstance(again, Results)
            assert again.results == [result]


@simulated
async def test_splits_that_are_refused() -> None:
    async with World() as world:
        leader = await filled(world)
        for key in (b"", b"{a}b", b"k" * 481):
            answer = await split_at(leader, key, CHILD)
            assert isinstance(answer, Refused)
            assert answer.code == Code.INVALID
        first, second = split_at(leader, b"m", CHILD), split_at(leader, b"p", CHILD + 1)
        assert isinstance(await first, Results)
        late = await second  # built for the same shard epoch
        assert isinstance(late, Refused)
        assert late.code == Code.STALE_ROUTE
        assert late.definite
        follower = next(node for node in world.nodes.values() if node is not leader)
        elsewhere = await split_at(follower, b"b", CHILD + 2)
        assert isinstance(elsewhere, Refused)
        assert elsewhere.code == Code.NOT_LEADER
        assert [group for group, _, _ in shards_of(leader)] == [SHARD, CHILD]


@simulated
async def test_split_of_a_split_before_any_flush_survives_a_crash_of_all() -> None:
    async with World() as world:
        leader = await filled(world)
        await split_at(leader, b"m", CHILD)
        _, child = await both_led(world)
        await split_at(child, b"s", CHILD + 1, shard=CHILD)
        await both_led(world, CHILD + 1)
        grandchild = leader_of(world, CHILD + 1)
        assert grandchild is not None
        assert isinstance(await mutate_shard(grandchild, Put(0, b"z", b"new"), shard=CHILD + 1, version=3), Results)
        for node in world.nodes.values():
            await node.crash()
        for node in world.nodes.values():
            await node.boot()
        await both_led(world, CHILD)
        await both_led(world, CHILD + 1)
        check_ranges(world)
        await world.until(lambda: all(covers_all(node) for node in world.nodes.values()))
        for node in world.nodes.values():
            for shard in (CHILD, CHILD + 1):
                replica = replica_of(node, shard)
                assert replica is not None
                assert not replica.healing.damaged
        again = leader_of(world, CHILD + 1)
        assert again is not None
        found = await again.get(b"z", shard=CHILD + 1, version=3)
        assert isinstance(found, Results)
        assert isinstance(found.results[0], Found)
        assert found.results[0].value == b"new"


@simulated
async def test_flush_writes_both_halves_at_one_cut() -> None:
    """After a flush both halves load from their own images, so the parent's log before the split can be compacted."""
    async with World() as world:
        leader = await filled(world)
        await split_at(leader, b"m", CHILD)
        await both_led(world)
        for node in world.nodes.values():
            await world.until(lambda node=node: CHILD in node.multiraft.core.replicas)  # type: ignore[misc]
            assert node.multiraft.flusher.begin()
        await world.until(lambda: not any(node.multiraft.flusher.in_flight for node in world.nodes.values()))
        for node in world.nodes.values():
            assert set(node.states.shards()) == {1, SHARD, CHILD}
            await node.crash()
            await node.boot()
            assert not node.multiraft.lifecycle.split_apply.awaiting_replay
            assert covers_all(node)
        _, child = await both_led(world)
        found = await child.get(b"v", shard=CHILD, version=2)
        assert isinstance(found, Results)
        assert isinstance(found.results[0], Found)


@simulated
async def test_follower_that_was_away_splits_when_it_is_back() -> None:
    """Meanwhile the child elects a leader, which replicates to a replica that does not exist yet."""
    async with World() as world:
        leader = await filled(world)
        away = next(node for node in world.nodes.values() if node is not leader)
        await away.crash()
        await split_at(leader, b"m", CHILD)
        _, child = await both_led(world)
        for number in range(20):
            assert isinstance(await mutate_shard(child, Put(0, b"x%d" % number, b"1"), shard=CHILD, version=2), Results)
        await away.boot()

        def same() -> bool:
            states = [one.state for node in (away, child) if (one := replica_of(node, CHILD)) is not None]
            return len({None if state is None else state.applied_index for state in states}) == 1 < len(states)

        await world.until(same)
        assert replica_of(away, CHILD).replica_id <= 3  # type: ignore[union-attr]
        assert role_of(away) == Role.FOLLOWER


def role_of(node: SimNode) -> Role:
    replica = replica_of(node, CHILD)
    assert replica is not None
    return replica.raw.role


@simulated
async def test_failures_of_single_operations_stay_single() -> None:
    """In one frame, a mutation applied before the split returns its stored result, and the other is rejected."""
    async with World() as world:
        leader = await filled(world)
        stamp = leader.router.stamp_ms()
        done = await mutate_shard(leader, Put(7, b"b", b"1"), shard=SHARD, version=1, session=SESSION, issued_at=stamp)
        assert isinstance(done, Results)
        in_flight = split_at(leader, b"m", CHILD)
        both = mutate_shard(
            leader, Put(7, b"b", b"1"), Put(8, b"c", b"2"), shard=SHARD, version=1, session=SESSION, issued_at=stamp
        )
        await in_flight
        answer = await both
        assert isinstance(answer, Results)
        assert answer.results[0] == done.results[0]
        assert isinstance(answer.results[1], Failure)
        assert answer.results[1].code == Code.STALE_ROUTE


@simulated
async def test_batch_whose_keys_the_split_has_parted_keeps_its_answer() -> None:
    """Retried after the split, the batch fits neither half, but both still return its stored result."""
    async with World() as world:
        leader = await filled(world)
        stamp = leader.router.stamp_ms()
        batch = Batch(7, [Put(0, b"b", b"1"), Put(0, b"x", b"1")])
        done = await mutate_shard(leader, batch, shard=SHARD, version=1, session=SESSION, issued_at=stamp)
        assert isinstance(done, Results)
        await split_at(leader, b"m", CHILD)
        parent, child = await both_led(world)
        for node, shard in ((parent, SHARD), (child, CHILD)):
            again = await mutate_shard(node, batch, shard=shard, version=2, session=SESSION, issued_at=stamp)
            assert isinstance(again, Results)
            assert again.results == done.results
        other = Batch(8, batch.operations)
        refused = await mutate_shard(parent, other, shard=SHARD, version=2, session=SESSION, issued_at=stamp)
        assert isinstance(refused, Refused)
        assert refused.code == Code.STALE_ROUTE
