"""The commit index travels with the next message, or is sent promptly if none follows.

Hosts run on virtual time. The tests count their messages and check when followers apply.
"""

import asyncio

import pytest

from jepsen.sim.loop import simulated
from kvstore.server.multiraft.commit_piggyback import DELAY_SECONDS, CommitPiggyback
from kvstore.wire.stream import Results
from raft import Entry, EntryKind
from tests.server.replica.world import SHARD, World

QUIET = {"tick_ms": 5_000, "heartbeat_ms": 10_000, "election_ms": 60_000}
"""Timers so slow that no heartbeat disturbs the counts. The bootstrap elections do not wait for a timeout."""
HOP_SECONDS = 0.02  # longer than a message's latency


def sent(world: World) -> int:
    return sum(node.environment.metrics.raft_messages_sent for node in world.nodes.values())


@simulated
async def test_puts_in_a_row_carry_each_others_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Expect one append and one reply per follower and put, plus one final commit broadcast."""
    monkeypatch.setattr(
        "kvstore.server.multiraft.pacing.STEADY_COMMITS", 1_000
    )  # a deferred follower would get fewer appends
    async with World(**QUIET) as world:
        leader = await world.leader()
        assert isinstance(await leader.put(b"k", b"first"), Results)
        await asyncio.sleep(1.0)
        before = sent(world)
        for number in range(20):
            assert isinstance(await leader.put(b"k", b"%d" % number), Results)
        await asyncio.sleep(1.0)
        assert sent(world) - before == 20 * 4 + 2


@simulated
async def test_a_follower_hears_soon_of_what_nothing_follows() -> None:
    async with World(**QUIET) as world:
        leader = await world.leader()
        assert isinstance(await leader.put(b"k", b"v"), Results)
        index = leader.replica.raw.commit
        await asyncio.sleep(DELAY_SECONDS + HOP_SECONDS)
        for node in world.others(leader):
            state = node.replica.state
            assert state is not None
            assert state.applied_index == index


@simulated
async def test_a_stale_read_does_not_wait_for_the_deferred_commit_index() -> None:
    """The follower asks the leader for a read index, and receives the commit index that it needs before the reply."""
    async with World(**QUIET) as world:
        leader = await world.leader()
        (follower, _) = world.others(leader)
        loop = asyncio.get_running_loop()
        assert isinstance(await leader.put(b"k", b"v"), Results)
        began = loop.time()
        answer = await follower.get(b"k", max_staleness_ms=0)
        assert isinstance(answer, Results)
        assert loop.time() - began < DELAY_SECONDS
        assert answer.applied == leader.replica.raw.commit


@simulated
async def test_an_awaited_commit_is_broadcast_at_once() -> None:
    """The commit of a term's first entry or of a shard change is broadcast at once; that of a write is deferred."""
    async with World(**QUIET) as world:
        leader = await world.leader()
        news = CommitPiggyback()
        replica = leader.replica
        write = Entry(term=1, index=replica.raw.commit, data=b"x")
        assert not news.on_committed(replica, [write])
        assert news
        assert news.on_committed(replica, [Entry(term=1, index=2)])
        assert news.on_committed(replica, [write, Entry(term=1, index=2, kind=EntryKind.CONF_CHANGE, data=b"x")])
        (follower, _) = world.others(leader)
        assert not news.on_committed(follower.replica, [Entry(term=1, index=2)])  # a follower broadcasts nothing
        assert not news.broadcast()  # another append may follow
        assert news.broadcast() == [replica]
        assert not news
        assert not news.broadcast()
    assert replica.group == SHARD


@simulated
async def test_steady_writes_need_no_commit_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.server.multiraft.pacing.STEADY_COMMITS", 1_000)
    async with World(**QUIET) as world:
        leader = await world.leader()
        await asyncio.sleep(1.0)
        before = sent(world)
        for _ in range(20):
            assert isinstance(await leader.put(b"k", b"v"), Results)
            await asyncio.sleep(DELAY_SECONDS / 5)
        assert sent(world) - before == 20 * 4
