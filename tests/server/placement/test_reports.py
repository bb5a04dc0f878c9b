"""Reports of simulated nodes: what is sent, when, and that loads are smoothed."""

import asyncio

import pytest

from kvstore.base.errors import Conflict, Invalid, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.placement.model.observed import NodeView
from kvstore.server.placement.model.view import View
from kvstore.server.placement.reports import Reporter, pack, report_shard, unpack_node, unpack_shard
from kvstore.wire.stream import Results
from tests.server.replica.world import SHARD, SimNode, World, simulated


def reporter(node: SimNode) -> Reporter:
    return Reporter(node.node, node.multiraft.core.replicas, lambda: (40, 100))


@simulated
async def test_a_leader_reports_its_shards_once_and_then_what_is_new() -> None:
    async with World() as world:
        leader = await world.leader()
        await world.until(lambda: leader.replica.leads is not None)
        reported = reporter(leader)
        first = reported.collect(1.0)
        assert (first.node, first.full, first.capacity_bytes, first.used_bytes) == (leader.node, True, 100, 60)
        (shard,) = [one for one in first.led if one.descriptor.id == SHARD]
        assert (shard.leader, shard.term, shard.joint) == (leader.node, leader.replica.raw.term, False)
        second = reported.collect(2.0)
        assert (second.full, second.led, second.given_up) == (False, (), ())
        reported.forget()
        assert reported.collect(3.0).led == first.led
        assert unpack_node(pack(first)) == first
        assert unpack_shard(pack(shard)) == shard


def test_reserved_blocks_do_not_shrink_a_share() -> None:
    """Two disks of 100 GiB. One of them has 60 reserved."""
    new = Reporter("new", {}, lambda: (30 << 30, 40 << 30), reserved_bytes=lambda: 60 << 30).collect(1.0)
    assert (new.capacity_bytes, new.used_bytes, new.reserved_bytes) == (100 << 30, 70 << 30, 60 << 30)
    view = View()
    view.put_node(NodeView(id="new", name="new", capacity_bytes=40 << 30, reserved_bytes=new.reserved_bytes))
    view.put_node(NodeView(id="other", name="other", capacity_bytes=100 << 30))
    assert view.shares() == {"new": 0.5, "other": 0.5}


@simulated
async def test_a_leadership_that_is_gone_is_reported() -> None:
    async with World() as world:
        leader = await world.leader()
        await world.until(lambda: leader.replica.leads is not None)
        reported = reporter(leader)
        reported.collect(1.0)
        term = leader.replica.raw.term
        leader.replica.transfer_away()
        leader.multiraft.mark(leader.replica)
        await world.until(lambda: not leader.replica.is_leader)
        assert reported.collect(2.0).given_up == ((SHARD, term),)
        assert report_shard(leader.replica) is None


@simulated
async def test_members_that_do_not_answer_are_reported_until_they_do() -> None:
    async with World() as world:
        leader = await world.leader()
        await world.until(lambda: leader.replica.leads is not None)
        reported = reporter(leader)
        reported.collect(1.0)
        other = world.others(leader)[0]
        other.replica.fail("a test")  # its node stays up and responds for other shards

        def news() -> tuple[str, ...] | None:
            found = [one.silent for one in reported.collect(asyncio.get_running_loop().time()).led]
            return found[0] if found else None

        await world.until(lambda: news() == (other.node,))
        assert news() is None
        await other.crash()
        await other.boot()
        await world.until(lambda: news() == ())


@simulated
async def test_replicas_without_a_leader_are_reported_by_their_nodes() -> None:
    async with World() as world:
        leader = await world.leader()
        last = world.others(leader)[0]
        assert reporter(last).collect(1.0).leaderless == ()
        for node in world.nodes.values():
            if node is not last:
                await node.crash()
        await world.until(lambda: reporter(last).collect(1.0).leaderless == (META_SHARD, SHARD))


@pytest.mark.slow
@simulated
async def test_sizes_and_loads() -> None:
    """The reported load converges to the request rate, and decays to zero when requests stop."""
    async with World() as world:
        leader = await world.leader()
        reported = reporter(leader)
        await world.until(lambda: leader.replica.leads is not None)
        reported.collect(0.0)
        for second in range(1, 101):
            for _ in range(10):
                assert isinstance(await leader.put(b"k", b"v"), Results)
            for _ in range(30):
                await leader.get(b"k")
            report = reported.collect(float(second))
            if second == 1:
                assert len(report.led) == 1  # the shard is no longer idle
            elif second == 2:
                assert report.led == ()  # the change is too small to report
        reported.forget()
        (shard,) = [one for one in reported.collect(101.0).led if one.descriptor.id == SHARD]
        assert shard.writes == pytest.approx(10, abs=2)
        assert shard.reads == pytest.approx(30, abs=4)
        for second in range(102, 102 + 120):
            report = reported.collect(float(second))
        reported.forget()
        (shard,) = [one for one in reported.collect(300.0).led if one.descriptor.id == SHARD]
        assert (shard.writes, shard.reads) == (0, 0)


@simulated
async def test_the_load_shown_to_users_is_the_current_one() -> None:
    async with World() as world:
        leader = await world.leader()
        reported = reporter(leader)
        await world.until(lambda: leader.replica.leads is not None)
        reported.collect(0.0)
        for second, writes in enumerate((100, 100, 4, 0, 0, 1, 0, 7), start=1):
            for _ in range(writes):
                await leader.put(b"k", b"v")
                await leader.get(b"k")
                await leader.get(b"k")
            reported.collect(float(second))
            assert reported.load(SHARD) == (2 * writes, writes)
            assert reported.loads() == ([(SHARD, 2 * writes, writes)] if writes else [])
        await leader.put(b"k", b"v")
        reported.collect(8.01)  # an early report
        assert reported.load(SHARD) == (14, 7)
        reported.collect(9.0)
        assert reported.load(SHARD) == (0, 1)
        leader.replica.transfer_away()
        leader.multiraft.mark(leader.replica)
        await world.until(lambda: not leader.replica.is_leader)
        assert (reported.load(SHARD), reported.loads()) == ((0, 0), [])


@simulated
async def test_a_swap_is_one_joint_change() -> None:
    """The number of voters never changes during the swap, and the group still accepts writes afterwards."""
    async with World(nodes=3, spare=1) as world:
        leader = await world.leader()
        spare = world.nodes["d"]
        gone = world.others(leader)[0]
        change = ReplicaChange(leader.multiraft, SHARD, timeout_seconds=10)
        await change.add_learner(spare.node)
        await change.add_learner(spare.node)  # idempotent
        sizes: set[tuple[int, int]] = set()

        async def watch() -> None:
            while True:
                state = leader.replica.raw.conf_state
                sizes.add((len(state.voters), len(state.voters_outgoing)))
                await asyncio.sleep(0.001)

        watcher = asyncio.get_running_loop().create_task(watch())
        await change.promote(spare.node, other=gone.node)
        watcher.cancel()
        assert sizes <= {(3, 0), (3, 3)}
        await change.promote(spare.node, other=gone.node)  # idempotent
        state = leader.replica.state
        assert state is not None
        assert {place.node for place in state.descriptor.replicas} == {
            node.node for node in (leader, spare, *world.others(leader)[1:]) if node is not gone
        }
        assert isinstance(await leader.put(b"k", b"v"), Results)


@simulated
async def test_of_two_swaps_that_wait_for_one_learner_the_second_is_refused() -> None:
    """An operator is cancelled, or its driver replaced, while its request waits at the leader.

    The next operator is planned against the same three voters, and both swaps together would remove two of them.
    """
    async with World(nodes=3, spare=1) as world:
        leader, spare, conf = await _with_a_learner_that_is_down(world)
        one, other, _ = world.others(leader)
        swaps = [
            asyncio.ensure_future(
                ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20, conf=conf).promote(
                    spare.node, other=gone.node
                )
            )
            for gone in (one, other)
        ]
        await asyncio.sleep(0.1)
        await spare.boot()
        first, second = await asyncio.gather(*swaps, return_exceptions=True)
        assert first is None
        assert isinstance(second, Conflict | Unavailable)
        assert len(leader.replica.raw.conf_state.voters) == 3


@simulated
async def test_a_swap_that_waits_for_its_learner_is_over_when_another_voter_is_removed() -> None:
    """The swap was planned against three voters, and would now leave two."""
    async with World(nodes=3, spare=1) as world:
        leader, spare, conf = await _with_a_learner_that_is_down(world)
        one, other, _ = world.others(leader)
        change = ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20, conf=conf)
        swap = asyncio.ensure_future(change.promote(spare.node, other=other.node))
        await asyncio.sleep(0.1)
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20).remove(one.node)
        with pytest.raises(Conflict):
            await asyncio.wait_for(swap, 1.0)  # the learner is still down


@simulated
async def test_an_addition_ends_when_its_learner_is_taken_away() -> None:
    async with World(nodes=3, spare=1) as world:
        leader, spare, _ = await _with_a_learner_that_is_down(world)
        addition = asyncio.ensure_future(ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20).add(spare.node))
        await asyncio.sleep(0.1)
        await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=20).remove(spare.node)
        with pytest.raises(Conflict):
            await asyncio.wait_for(addition, 1.0)


async def _with_a_learner_that_is_down(world: World) -> tuple[SimNode, SimNode, int]:
    """Return (leader, learner, `conf`). The learner must catch up before it can be promoted."""
    leader, spare = await world.leader(), world.nodes["d"]
    await ReplicaChange(leader.multiraft, SHARD, timeout_seconds=10).add_learner(spare.node)
    await world.leave_behind(spare, leader)
    assert leader.replica.state is not None
    return leader, spare, leader.replica.state.descriptor.conf


@pytest.mark.parametrize("text", ["", "AAAA", "nonsense", 5, None])
def test_malformed_reports(text: object) -> None:
    for unpack in (unpack_node, unpack_shard):
        with pytest.raises(Invalid):
            unpack(text)
