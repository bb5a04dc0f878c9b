"""Held proposals and deferred followers, on whole nodes in virtual time."""

import asyncio

import pytest

from jepsen.sim.loop import simulated
from kvstore.operations import Put
from kvstore.server.multiraft import pacing
from kvstore.server.multiraft.pacing import BUSY_OPERATIONS, LATE_SECONDS_MAX
from kvstore.wire.stream import Results
from tests.server.replica.world import FIRST_MORE, SHARD, SimNode, World

QUIET = {"tick_ms": 5_000, "heartbeat_ms": 10_000, "election_ms": 60_000}  # no tick releases anything


async def timed_put(node: SimNode, shard: int = SHARD) -> float:
    began = node.environment.clock.perf()
    assert isinstance(await node.put(b"k", b"v", shard=shard), Results)
    return node.environment.clock.perf() - began


async def find_deferred_follower(world: World, leader: SimNode) -> SimNode | None:
    for _ in range(40):
        await timed_put(leader)
        for node in world.others(leader):
            if node.replica.raw.last_index < leader.replica.raw.commit - 3:
                return node
    return None


async def staggered_writes() -> tuple[int, list[list[bytes]]]:
    """The number of entries that 100 overlapping writes take, and the resulting values on each node."""
    async with World(**QUIET) as world:
        leader = await world.leader()
        first = leader.replica.raw.last_index
        writes = []
        for number in range(100):
            writes.append(leader.put(b"%d" % (number % 7), b"%d" % number))
            await asyncio.sleep(0.0002)
        assert all(isinstance(answer, Results) for answer in await asyncio.gather(*writes))
        await asyncio.sleep(0.3)
        values = [[node.replica.state.get(b"%d" % key).value for key in range(7)] for node in world.nodes.values()]
        return leader.replica.raw.last_index - first, values


@simulated
async def test_concurrent_writes_share_entries_with_the_same_result(monkeypatch: pytest.MonkeyPatch) -> None:
    entries, values = await staggered_writes()
    assert entries < 30
    monkeypatch.setattr(pacing, "BUSY_OPERATIONS", 1_000)
    monkeypatch.setattr(pacing, "STEADY_COMMITS", 1_000)
    assert await staggered_writes() == (100, values)


@simulated
async def test_a_lone_caller_is_proposed_without_a_turn_of_the_loop() -> None:
    async with World(**QUIET) as world:
        leader = await world.leader()
        await timed_put(leader)
        for _ in range(20):
            index = leader.replica.raw.last_index
            write = leader.put(b"k", b"v")
            leader.multiraft.begin_writes()
            assert leader.replica.raw.last_index == index + 1
            assert isinstance(await write, Results)


@simulated
async def test_a_stuck_group_holds_others_once_and_briefly() -> None:
    async with World(more=1, **QUIET) as world:
        leader = await world.leader()
        await world.until(lambda: leader.multiraft.leads(FIRST_MORE))
        for node in world.others(leader):
            node.replica.fail("stopped by the test")
        for held in (True, False, False):
            stuck = leader.mutate(*[Put(0, b"k", b"v")] * BUSY_OPERATIONS)
            await asyncio.sleep(0.0001)
            put = asyncio.ensure_future(timed_put(leader, FIRST_MORE))
            await asyncio.sleep(0.0001)
            assert bool(leader.multiraft.core.pacer.held) == held
            assert await put < LATE_SECONDS_MAX
            assert not stuck.done()


@pytest.mark.parametrize("fault", ["partition", "follower disk", "leader disk"])
@simulated
async def test_the_deferred_follower_takes_over(fault: str) -> None:
    world = World(**QUIET)
    stalled: list[SimNode] = []
    for node in world.nodes.values():
        node.disk.latency = lambda node=node: 1.0 if node in stalled else 0.001
    async with world:
        leader = await world.leader()
        deferred = await find_deferred_follower(world, leader)
        (needed,) = [node for node in world.others(leader) if node is not deferred]
        if fault == "partition":
            world.isolate(needed)
        else:
            stalled.append(leader if fault == "leader disk" else needed)
        first, *later = [await timed_put(leader) for _ in range(20)]
        assert max(later) < pacing.LATE_SECONDS_MIN < first < LATE_SECONDS_MAX


@simulated
async def test_a_few_slightly_late_commits_keep_the_deferred_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "GRACE_SECONDS_PER_GROUP", 0.01)
    world = World(**QUIET)
    latency = [0.001]
    for node in world.nodes.values():
        node.disk.latency = lambda: latency[0]
    async with world:
        leader = await world.leader()
        deferred = await find_deferred_follower(world, leader)
        latency[0] = 0.012
        for late in range(1, pacing.GRACES_MAX + 2):
            await timed_put(leader)
            assert (deferred.replica.raw.last_index == leader.replica.raw.last_index) == (late > pacing.GRACES_MAX)


@simulated
async def test_a_watched_shard_has_no_deferred_follower() -> None:
    async with World(**QUIET) as world:
        leader = await world.leader()
        leader.replica.state.observer = lambda delta: None
        assert await find_deferred_follower(world, leader) is None


@simulated
async def test_acknowledged_writes_that_the_deferred_follower_lacks_survive_the_leader() -> None:
    async with World() as world:
        leader = await world.leader()
        assert await find_deferred_follower(world, leader) is not None
        written = leader.replica.state.get(b"k")
        await leader.crash()
        assert (await (await world.leader()).get(b"k")).results == [written]
