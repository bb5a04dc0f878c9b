"""The simulation's invariant checker reports each invariant that a test deliberately breaks."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.invariants import InvariantChecker
from jepsen.sim.loop import VirtualLoop
from jepsen.sim.plan import Plan
from jepsen.sim.ranges import Broken, Ranges
from kvstore.base.ids import DEFAULT_SHARD, META_SHARD
from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.storage.planes import HISTORY, TIMERS

START, END = keyspace_range(1)


def shard(number: int, start: bytes, end: bytes, version: int = 1) -> ShardDescriptor:
    return ShardDescriptor(number, 1, start, end, version, 1, (Replica("a" * 32, 1),))


def seen(*descriptors: ShardDescriptor) -> Ranges:
    ranges = Ranges()
    for index, descriptor in enumerate(descriptors, 10):
        ranges.see("n1", descriptor, index)
    return ranges


WHOLE = shard(2, START, END)
LEFT, RIGHT = shard(2, START, START + b"m", 2), shard(3, START + b"m", END, 2)


@pytest.mark.parametrize("descriptors", [(WHOLE,), (WHOLE, LEFT, RIGHT), (LEFT, RIGHT), (RIGHT, LEFT)])
def test_ranges_that_cover_their_keyspace_are_fine(descriptors: tuple[ShardDescriptor, ...]) -> None:
    seen(*descriptors).check()


@pytest.mark.parametrize(
    ("descriptors", "text"),
    [
        ((WHOLE, LEFT), "not covered to its end"),
        ((RIGHT,), "a gap"),
        ((LEFT, shard(3, START + b"n", END, 2)), "a gap"),
        ((WHOLE, RIGHT), "an overlap"),
        ((LEFT, shard(3, START + b"l", END, 2)), "an overlap"),
    ],
)
def test_gaps_and_overlaps_are_reported(descriptors: tuple[ShardDescriptor, ...], text: str) -> None:
    with pytest.raises(Broken, match=text):
        seen(*descriptors).check()


def test_a_shard_that_was_taken_in_is_over_and_no_other_one() -> None:
    merged = shard(2, START, END, 3)
    ranges = seen(LEFT, RIGHT, merged)
    with pytest.raises(Broken, match="an overlap"):
        ranges.check()
    ranges.freeze(3, 20, 2)
    ranges.freeze(3, 15, None)  # a lagging replica
    ranges.check()
    assert list(ranges.newest) == [2]


def test_one_epoch_has_one_range() -> None:
    with pytest.raises(Broken, match="in epoch"):
        seen(LEFT, shard(2, START, START + b"k", 2))


def test_ranges_of_a_node_do_not_overlap() -> None:
    Ranges().check_node("n1", [RIGHT, LEFT])
    with pytest.raises(Broken, match="overlap on n1"):
        Ranges().check_node("n1", [WHOLE, RIGHT])


def checked(body: Callable[[SimCluster, InvariantChecker], Awaitable[None]]) -> None:
    loop = VirtualLoop()
    options = dataclasses.replace(swarm.draw(1, ("register",), ()), nodes=3, loss=0.0, shards=1)
    plan = Plan(options, 1.0, (), (), ())
    cluster = SimCluster(loop, options, plan.rng("cluster"))

    async def run() -> None:
        invariants = InvariantChecker(cluster)
        await cluster.begin()
        async with cluster.client(plan.rng("client"), timeout=20.0) as client:
            for number in range(10):
                await client.put(f"key/{number}", "x")
        await asyncio.sleep(2.0)
        invariants.check()
        assert invariants.states
        assert invariants.digests
        await body(cluster, invariants)

    try:
        loop.run_until_complete(run())
    finally:
        loop.end()


async def write(cluster: SimCluster) -> None:
    async with cluster.client(Plan(cluster.swarm, 1.0, (), (), ()).rng("again"), timeout=20.0) as client:
        await client.put("key/again", "y")
    await asyncio.sleep(3.0)


def test_a_record_that_differs_is_reported() -> None:
    async def differ(cluster: SimCluster, invariants: InvariantChecker) -> None:
        node = cluster.machines["n2"].node
        assert node is not None
        node.multiraft.environment.state_store.delete(START + b"key/3")
        await write(cluster)
        with pytest.raises(Broken, match="different records"):
            invariants.check()

    checked(differ)


@pytest.mark.parametrize("plane", [TIMERS, HISTORY])
def test_a_missing_timer_or_history_block_is_reported(plane: bytes) -> None:
    async def differ(cluster: SimCluster, invariants: InvariantChecker) -> None:
        async with cluster.client(cluster.rng, timeout=20.0) as client:
            await client.put("timed", "x", ttl=100)
        await asyncio.sleep(0.5)
        name, replica = next(pair for pair in cluster.replicas() if pair[1].group == DEFAULT_SHARD)
        node = cluster.machines[name].node
        assert node is not None
        invariants.compare(name, node, replica)
        store = node.multiraft.environment.state_store
        found, _ = store.scan(plane, plane + b"\xff", limit=1, bytes_max=1_000)
        store.delete(found[0][0])
        with pytest.raises(Broken, match="different records"):
            invariants.compare(name, node, replica)

    checked(differ)


def test_a_mismatch_in_the_consistency_check_fails_the_run() -> None:
    async def differ(cluster: SimCluster, invariants: InvariantChecker) -> None:
        node = cluster.machines["n2"].node
        assert node is not None
        node.multiraft.environment.state_store.delete(START + b"key/3")
        await asyncio.sleep(10.0)
        with pytest.raises(Broken, match="different hashes"):
            invariants.check()

    checked(differ)


def test_a_revision_that_differs_is_reported() -> None:
    async def differ(cluster: SimCluster, invariants: InvariantChecker) -> None:
        replica = next(one for name, one in cluster.replicas() if name == "n2" and one.group == DEFAULT_SHARD)
        assert replica.state is not None
        replica.state._executor.take_revision()
        await write(cluster)
        with pytest.raises(Broken, match="state: shard 2"):
            invariants.check()

    checked(differ)


def test_two_leaders_of_one_term_are_reported() -> None:
    async def usurp(cluster: SimCluster, invariants: InvariantChecker) -> None:
        leader = cluster.leader(META_SHARD)
        replica = next(one for name, one in cluster.replicas() if one.group == META_SHARD and name != leader)
        invariants._leaders[META_SHARD, replica.raw.term] = replica.replica_id
        await write(cluster)
        with pytest.raises(Broken, match="two-leaders"):
            invariants.check()

    checked(usurp)


def test_a_task_that_a_node_leaves_behind_is_reported() -> None:
    async def leave(cluster: SimCluster, invariants: InvariantChecker) -> None:
        process = cluster.machines["n2"].process
        assert process is not None
        process.spawn(asyncio.sleep(1_000.0), "forgotten")
        await cluster.stop("n2")
        assert cluster.crashes == ["n2.1 has stopped and left tasks: forgotten"]

    checked(leave)


def test_a_request_of_an_operator_ends_with_the_node_that_was_asked() -> None:
    async def ask(cluster: SimCluster, invariants: InvariantChecker) -> None:
        asked = asyncio.ensure_future(cluster.administer("n2", asyncio.sleep(1_000.0)))
        await asyncio.sleep(1.0)
        await cluster.stop("n2")
        assert await asked == "no answer"
        assert not cluster.crashes

    checked(ask)


def test_a_plan_of_another_format_is_refused() -> None:
    plan = Plan(swarm.draw(1, ("register",), ()), 1.0, (), (), ())
    other = msgspec.json.decode(plan.encode())
    other["simulation"] = 2
    with pytest.raises(ValueError, match="simulation format 2"):
        Plan.decode(msgspec.json.encode(other))
