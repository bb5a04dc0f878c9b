"""ReadIndex rounds shared by all groups take few messages, and never let a deposed leader serve a read.

Nodes with extra groups run on virtual time. The tests count their messages, or drop those to one node.
"""

import asyncio

import pytest

from jepsen.sim.loop import simulated
from kvstore.wire.stream import Refused, Results
from tests.server.multiraft.reads import probes, value_of
from tests.server.replica.world import FIRST_MORE, SHARD, SimNode, World

MORE = 20


def led_by(node: SimNode) -> list[int]:
    core = node.multiraft.core
    return [group for group in range(FIRST_MORE, FIRST_MORE + MORE) if core.replicas[group].leads is not None]


async def read_all(node: SimNode, groups: list[int]) -> None:
    answers = await asyncio.gather(*(node.get(b"k", shard=group) for group in groups))
    assert all(isinstance(answer, Results) for answer in answers), answers


@simulated
async def test_reads_of_many_groups_take_one_probe() -> None:
    async with World(more=MORE) as world:
        await world.until(lambda: sum(len(led_by(node)) for node in world.nodes.values()) == MORE)
        node = max(world.nodes.values(), key=lambda node: len(led_by(node)))
        groups = led_by(node)
        assert len(groups) > 2
        with probes(world) as heard:
            await read_all(node, groups)
            assert heard["alone"] >= len(groups), "each learns once who supports it"
            heard.clear()
            for _ in range(3):
                await read_all(node, groups)
        assert heard == {"shared": 3}


@simulated
async def test_a_group_that_is_only_read_sleeps() -> None:
    async with World() as world:
        leader = await world.leader()
        async with asyncio.timeout(60):
            while not all(node.replica.raw.asleep for node in world.nodes.values()):
                assert isinstance(await leader.get(b"k"), Results)
                await asyncio.sleep(0.01)
        assert isinstance(await leader.get(b"k"), Results)
        assert leader.replica.raw.asleep


@simulated
async def test_a_deposed_leader_serves_no_stale_read() -> None:
    """The old leader's ticks are stopped, and it receives only the messages of shared ReadIndex rounds."""
    async with World(seed=2) as world:
        old = await world.leader()
        await old.put(b"k", b"old")
        assert value_of(await old.get(b"k")) == b"old"
        core = old.multiraft.core
        take = core.on_messages
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                core, "on_messages", lambda node, messages: take(node, [one for one in messages if not one.group])
            )
            patch.setattr(core, "tick", lambda now_ms, heard: [])
            others = world.others(old)
            await world.until(lambda: any(node.replica.leads for node in others))
            (new,) = world.leaders(among=others)
            assert isinstance(await new.put(b"k", b"new"), Results)
            assert old.multiraft.leads(SHARD)
            read = old.get(b"k", timeout_ms=1_000)
            await asyncio.sleep(2)
            assert not read.done(), "nobody has confirmed it, and no tick ends it"
        answer = await read
        assert isinstance(answer, Refused) or value_of(answer) == b"new"


@simulated
async def test_a_supporter_that_was_restarted_is_asked_again() -> None:
    async with World() as world:
        leader = await world.leader()
        for node in world.others(leader):
            await node.crash()
            await node.boot()
            await world.until(lambda: world.leaders() == [leader], seconds=5)
            with probes(world) as heard:
                assert isinstance(await leader.get(b"k"), Results)
                assert isinstance(await leader.get(b"k"), Results)
            assert heard["shared"] <= 2
