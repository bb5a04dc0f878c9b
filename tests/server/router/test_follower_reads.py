"""Frequent linearizable reads of the etcd API are served by a follower, and by the leader if that fails."""

import asyncio

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code, Unavailable
from kvstore.operations import Get, encode
from kvstore.operations.etcd import Range
from kvstore.server.replica.requests import refusal
from kvstore.wire.stream import LINEARIZABLE, Read, Results
from tests.server.replica.world import SHARD, World
from tests.server.router.scripted import OK, Script, router_with

RANGE = Range(0, b"k", b"k\0")
LEADER = "n1:1"


async def asked(router, script, operation=RANGE):
    """The addresses that one read was sent to."""
    script.asked.clear()
    assert (await router.query("default", [operation], timeout_ms=5_000))[0] == OK.results
    return [address for address, _ in script.asked]


@simulated
async def test_a_node_without_a_replica_sends_frequent_reads_to_one_follower():
    router = router_with(script := Script(OK))
    assert await asked(router, script) == [LEADER]
    (follower,) = await asked(router, script)
    assert follower != LEADER
    assert await asked(router, script) == [follower]
    assert await asked(router, script, Get(0, b"k")) == [LEADER]
    await asyncio.sleep(1)
    assert await asked(router, script) == [LEADER]


@pytest.mark.parametrize("failure", [refusal(0, Code.NOT_LEADER), Unavailable("gone")], ids=["refuses", "is gone"])
def test_the_leader_answers_if_the_follower_does_not(failure):
    @simulated
    async def run():
        router = router_with(script := Script(OK, failure, OK))
        await asked(router, script)
        follower, second = await asked(router, script)
        assert second == LEADER != follower
        assert (await asked(router, script) == [follower]) == (not isinstance(failure, Exception))

    run()


@simulated
async def test_frozen_followers_are_asked_less_and_less_often():
    class Frozen(Script):
        async def ask(self, address, frame):
            answer = await super().ask(address, frame)
            return answer if address == LEADER else await asyncio.Future()

    router = router_with(script := Frozen(OK))
    assert [len(await asked(router, script)) for _ in range(6)] == [1, 2, 2, 1, 1, 1]
    delayed = 0
    for _ in range(600):
        await asyncio.sleep(0.1)
        delayed += len(await asked(router, script)) - 1
    assert 2 <= delayed <= 14


def read_at(node, *operations):
    frame = Read(1, SHARD, 1, 100, LINEARIZABLE, msgspec.Raw(encode(list(operations))))
    return node.router.ask_here(frame)


@simulated
async def test_a_follower_answers_only_after_applying_every_completed_write():
    async with World() as world:
        leader = await world.leader()
        for follower in world.others(leader) * 5:
            await leader.put(b"k", b"v")
            written = leader.replica.state.applied_index
            assert follower.replica.state.applied_index < written
            assert isinstance(await read_at(follower, RANGE), Results)
            assert follower.replica.state.applied_index >= written
        assert (await read_at(follower, RANGE, Get(0, b"k"))).code == Code.NOT_LEADER


@simulated
async def test_a_follower_that_is_cut_off_serves_nothing_and_soon_redirects_at_once():
    async with World() as world:
        follower = world.others(await world.leader())[0]
        assert isinstance(await read_at(follower, RANGE), Results)
        world.isolate(follower)
        assert (await read_at(follower, RANGE)).code == Code.UNAVAILABLE
        assert (await read_at(follower, RANGE)).code == Code.NOT_LEADER


@simulated
async def test_a_shard_stays_awake_while_a_follower_reads():
    async with World() as world:
        leader = await world.leader()
        for _ in range(60):
            assert isinstance(await read_at(world.others(leader)[0], RANGE), Results)
            await asyncio.sleep(0.08)
            assert not leader.replica.raw.asleep
