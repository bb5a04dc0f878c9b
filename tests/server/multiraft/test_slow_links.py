"""Heartbeats that wait behind a large message cause no election, for a bounded time."""

import asyncio
import itertools
from contextlib import ExitStack

import pytest

from jepsen.sim.loop import simulated
from kvstore.server.multiraft.liveness import DELAYED_TIMEOUTS_MAX
from kvstore.wire.stream import Refused, Results
from tests.server.multiraft.reads import deaf
from tests.server.replica.world import World


def hold_up_messages(world, nodes):
    """No message reaches the nodes, and every transport reports a slow message as the cause."""
    stack = ExitStack()
    patch = stack.enter_context(pytest.MonkeyPatch.context())
    counter = itertools.count(1)
    patch.setattr(type(nodes[0].multiraft._transport), "delays", lambda self, node: next(counter))
    for node in nodes:
        stack.enter_context(deaf(node))
    return stack


@pytest.mark.slow
@simulated
async def test_a_leader_stays_and_confirms_no_read_while_its_messages_are_delayed():
    async with World(election_ms=1_000) as world:
        leader = await world.leader()
        assert isinstance(await leader.put(b"k", b"1"), Results)
        term = leader.replica.raw.term
        for _ in range(3):  # longer than the bound in total, but with calm times between
            with hold_up_messages(world, world.others(leader)):
                writing = leader.put(b"k", b"2", timeout_ms=30_000)
                await asyncio.sleep(2)
                assert isinstance(await leader.get(b"k", timeout_ms=2_000), Refused)
                await asyncio.sleep(DELAYED_TIMEOUTS_MAX / 2)
                assert world.leaders() == [leader]
                assert {node.replica.raw.leader_id for node in world.others(leader)} == {leader.replica.replica_id}
            assert isinstance(await writing, Results)
            await asyncio.sleep(4)
        assert leader.replica.raw.term == term


@simulated
async def test_a_link_that_stays_busy_does_not_keep_a_leader_forever():
    async with World(election_ms=1_000) as world:
        leader = await world.leader()
        with hold_up_messages(world, world.others(leader)):
            writing = leader.put(b"k", b"v")
            await asyncio.sleep(DELAYED_TIMEOUTS_MAX + 3)
            assert world.leaders() == []
            assert isinstance(await writing, Refused)
