"""Leadership moves away from a slow or hung disk, and writes continue.

Real hosts run on in-memory disks, whose commit latency is raised while clients write.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager

import pytest

from kvstore.server.multiraft import flush as flush_module
from kvstore.server.multiraft.health.monitor import KEPT_MS
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica import environment as environment_module
from kvstore.wire.stream import Results
from tests.server.replica.world import FIRST_MORE, SHARD, Answer, SimNode, World, simulated

QUICK_SECONDS = 0.001
HANGS_SECONDS = 30.0
PAUSE_SECONDS = 0.05


@pytest.fixture
def little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the memory for unflushed state, so that a leader with a slow disk would soon reject writes."""
    monkeypatch.setattr(environment_module, "MEMTABLE_COMMANDS_MAX", 300)
    monkeypatch.setattr(flush_module, "FLUSH_COMMANDS", 30)


class Disks:
    """Controls the commit latency of each node in a world."""

    def __init__(self, world: World) -> None:
        self._seconds = dict.fromkeys(world.nodes, QUICK_SECONDS)
        for name, node in world.nodes.items():
            node.disk.latency = self._latency(name)

    def _latency(self, name: str) -> Callable[[], float]:
        return lambda: self._seconds[name]

    def take(self, seconds: float, nodes: Collection[SimNode]) -> None:
        self._seconds.update((node.name, seconds) for node in nodes)


@asynccontextmanager
async def world_with_disks(**options: int) -> AsyncIterator[tuple[World, Disks]]:
    world = World(**{"tick_ms": 50, "heartbeat_ms": 100, "election_ms": 1_000, "flush_interval_ms": 1_000} | options)
    disks = Disks(world)
    async with world:
        yield world, disks


async def write(world: World, seconds: float) -> list[Answer]:
    """Send 20 writes per second, each to the leader with the highest term, and return the responses."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    pending = []
    while loop.time() < end:
        leaders = world.leaders()
        if leaders:
            newest = max(leaders, key=lambda node: node.replica.raw.term)
            pending.append(newest.put(b"key-%d" % len(pending), b"v", timeout_ms=20_000))
        await asyncio.sleep(PAUSE_SECONDS)
    return list(await asyncio.gather(*pending))


def refusals(answers: list[Answer]) -> list[Answer]:
    return [answer for answer in answers if not isinstance(answer, Results)]


def led_by(node: SimNode) -> list[int]:
    return [group for group in node.multiraft.core.replicas if node.multiraft.leads(group)]


async def give_all(world: World, to: SimNode) -> None:
    for group, replica in to.multiraft.core.replicas.items():
        for node in world.others(to):
            if node.multiraft.leads(group):
                node.multiraft.core.replicas[group].raw.transfer_leader(replica.replica_id)
                node.multiraft.mark(node.multiraft.core.replicas[group])
    await world.until(lambda: len(led_by(to)) == len(to.multiraft.core.replicas))


@pytest.mark.slow
@pytest.mark.usefixtures("little_memory")
@pytest.mark.parametrize("seconds", [HANGS_SECONDS, 3.0])
def test_a_leader_whose_disk_is_slow_hands_over_and_may_lead_again(seconds: float) -> None:
    """The node transfers all its leaderships, including those of idle groups."""

    @simulated
    async def body() -> None:
        async with world_with_disks(more=3) as (world, disks):
            sick = await world.leader()
            await give_all(world, sick)
            disks.take(seconds, [sick])
            answers = await write(world, 5.0)
            assert led_by(sick) == []
            assert sick.environment.health.record.is_stalled
            for _ in range(20):
                answers += await write(world, 1.0)
                assert led_by(sick) == []
            assert len(refusals(answers)) <= 1.0 / PAUSE_SECONDS, "no more than during one election"
            assert not any(node.environment.health.record.is_stalled for node in world.others(sick))

            disks.take(QUICK_SECONDS, [sick])
            await asyncio.sleep(seconds + KEPT_MS["slow_log"] / 1_000 + 2.0)
            assert not sick.environment.health.record.is_stalled
            await give_all(world, sick)
            assert refusals(await write(world, 5.0)) == []
            assert sick.multiraft.leads(SHARD)

    body()


@pytest.mark.parametrize("seconds", [1.5, 3.0])
def test_the_leader_stays_if_all_disks_are_slow(seconds: float) -> None:
    """Writes are as slow as the disks. Repeated leader transfers would only make that worse."""

    @simulated
    async def body() -> None:
        async with world_with_disks() as (world, disks):
            leader = await world.leader()
            term = leader.replica.raw.term
            disks.take(seconds, world.nodes.values())
            assert refusals(await write(world, 30.0)) == []
            assert world.leaders() == [leader]
            assert leader.replica.raw.term == term

    body()


@simulated
async def test_the_leadership_goes_to_a_node_whose_disk_is_well() -> None:
    """One of the four followers also has a hung disk.

    In an idle group all followers have the same log, so that follower would otherwise be the first choice.
    """
    async with world_with_disks(spare=2, more=1) as (world, disks):
        leader = await world.leader()
        await give_all(world, leader)
        for group in (SHARD, FIRST_MORE):
            for name in "de":
                await ReplicaChange(leader.multiraft, group, timeout_seconds=10).add(world.nodes[name].node)
        other = world.nodes["e"]
        disks.take(HANGS_SECONDS, [leader, other])
        answers = await write(world, 10.0)
        assert len(refusals(answers)) <= 1.0 / PAUSE_SECONDS
        for group in (SHARD, FIRST_MORE):
            (new,) = [node for node in world.nodes.values() if node.multiraft.leads(group)]
            assert new not in (leader, other)
        assert other.environment.metrics.elections == 0, "nobody has asked it to lead"


@simulated
async def test_a_leader_that_the_others_can_not_do_without_stays() -> None:
    """With two of three disks hung, no leader could commit a write. The current one still serves reads."""
    async with world_with_disks() as (world, disks):
        leader = await world.leader()
        disks.take(HANGS_SECONDS, [leader, world.others(leader)[0]])
        pending = leader.put(b"k", b"v", timeout_ms=15_000)
        for _ in range(100):
            assert isinstance(await leader.get(b"k", timeout_ms=1_000), Results)
            await asyncio.sleep(0.1)
        assert leader.environment.health.record.is_stalled
        assert world.leaders() == [leader]
        assert not pending.done()
