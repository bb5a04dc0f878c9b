"""ReadIndex rounds: which peers are asked, how soon a round is retried, and that only a quorum confirms it.

Nodes run on virtual time. The tests count their messages, or drop those to one node.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import cast

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code
from kvstore.server.multiraft.liveness import Liveness
from kvstore.server.multiraft.reads.rounds import ASK_ALL_MS, ReadRounds
from kvstore.server.multiraft.reads.shared_rounds import ALL_GROUPS
from kvstore.server.replica.read_queue import Reads
from kvstore.server.replica.replica import Replica
from kvstore.server.transport.protocol import GroupMessage
from kvstore.wire.stream import Refused, Results
from raft import ConfState, MessageType
from tests.server.multiraft.reads import deaf, value_of
from tests.server.replica.world import SHARD, SimNode, World

Take = Callable[[str, list[GroupMessage]], None]


def is_round(envelope: GroupMessage) -> bool:
    """Whether the message is a ReadIndex probe for SHARD, alone or shared with other groups."""
    message = envelope.message
    if message.type != MessageType.HEARTBEAT:
        return False
    return envelope.group == ALL_GROUPS or (envelope.group == SHARD and message.context != b"")


@contextmanager
def heard_by(nodes: Iterable[SimNode]) -> Iterator[list[tuple[str, MessageType]]]:
    """Record (node, message type) for each ReadIndex probe for SHARD that reaches one of `nodes`."""
    rounds: list[tuple[str, MessageType]] = []
    with pytest.MonkeyPatch.context() as patch:
        for node in nodes:

            def on_messages(
                source: str,
                messages: list[GroupMessage],
                *,
                node: SimNode = node,
                take: Take = node.multiraft.core.on_messages,
            ) -> None:
                rounds.extend((node.name, one.message.type) for one in messages if is_round(one))
                take(source, messages)

            patch.setattr(node.multiraft.core, "on_messages", on_messages)
        yield rounds


async def ready(world: World) -> SimNode:
    """Store a key and return the leader just after a heartbeat, so that the next heartbeat is not due soon."""
    leader = await world.leader()
    assert isinstance(await leader.put(b"k", b"v"), Results)
    await asyncio.sleep(0.1)
    with heard_by(world.others(leader)) as rounds:
        await world.until(lambda: len(rounds) >= len(world.others(leader)))
    await asyncio.sleep(0.003)
    return leader


@pytest.mark.parametrize(("nodes", "asked"), [(1, 0), (3, 1)])
@simulated
async def test_as_few_are_asked_as_make_a_quorum(nodes: int, asked: int) -> None:
    async with World(nodes=nodes, heartbeat_ms=200, election_ms=1_000, tick_ms=50) as world:
        leader = await ready(world)
        with heard_by(world.others(leader)) as rounds:
            assert value_of(await leader.get(b"k")) == b"v"
        assert len(rounds) == asked


class Five:
    """A stub leader of a five-member group, with only what peer selection needs."""

    def __init__(self, group: int, liveness: Liveness) -> None:
        self.group = group
        self.raw = self.environment = self
        self.node = f"n{group + 1}x"  # each group is led from another place in the ring
        self.reads = Reads(prefix=b"")
        self.conf_state = ConfState(voters=(1, 2, 3, 4, 5))
        self.voter_peers = [2, 3, 4, 5]
        self.node_of = {peer: f"n{peer}" for peer in self.voter_peers}
        for node in self.node_of.values():
            liveness.on_up(node, "boot")

    def has_quorum_without(self, absent: Collection[int]) -> bool:
        return 5 - len(absent) >= 3


def test_of_five_two_are_asked_others_by_other_nodes_and_never_the_dead_first() -> None:
    liveness = Liveness(silent_ticks_max=5)
    rounds = ReadRounds(liveness)
    chosen = {group: set(rounds.whom_to_ask(cast(Replica, Five(group, liveness)))) for group in range(4)}
    assert {len(asked) for asked in chosen.values()} == {2}
    assert set.union(*chosen.values()) == {2, 3, 4, 5}
    five = Five(0, liveness)
    dead = min(rounds.whom_to_ask(cast(Replica, five)))
    liveness.on_gone(f"n{dead}")
    rounds.on_liveness()
    assert dead not in rounds.whom_to_ask(cast(Replica, five))
    assert len(rounds.whom_to_ask(cast(Replica, five))) == 2


@simulated
async def test_reads_of_one_turn_share_a_round() -> None:
    async with World(heartbeat_ms=200, election_ms=1_000, tick_ms=50) as world:
        leader = await ready(world)
        with heard_by(world.others(leader)) as rounds:
            answers = await asyncio.gather(*(leader.get(b"k") for _ in range(20)))
        assert [value_of(answer) for answer in answers] == [b"v"] * 20
        assert len(rounds) == 1


@simulated
async def test_a_silent_peer_is_skipped() -> None:
    """The first read waits briefly for the silent peer, then the other peer confirms it.

    The next read does not wait.
    """

    async with World(heartbeat_ms=200, election_ms=1_000, tick_ms=50) as world:
        leader = await ready(world)
        with heard_by(world.others(leader)) as rounds:
            await leader.get(b"k")
        (silent,) = [world.nodes[name] for name, _ in rounds]
        loop = asyncio.get_running_loop()
        with deaf(silent):
            began = loop.time()
            assert value_of(await leader.get(b"k")) == b"v"
            first = loop.time() - began
            began = loop.time()
            assert value_of(await leader.get(b"k")) == b"v"
            second = loop.time() - began
        assert ASK_ALL_MS / 1_000 <= first < 0.02
        assert second < ASK_ALL_MS / 1_000


@simulated
async def test_without_a_quorum_nothing_is_answered() -> None:
    async with World() as world:
        leader = await ready(world)
        world.isolate(leader)
        answer = await leader.get(b"k", timeout_ms=150)
        assert isinstance(answer, Refused)
        assert answer.code in (Code.UNAVAILABLE, Code.NOT_LEADER)
        assert answer.definite


@simulated
async def test_a_leader_without_a_quorum_looks_once_at_a_time_however_many_reads_come() -> None:
    """New reads wait while rounds are in flight. A check that finds them due must not schedule two more checks."""
    async with World() as world:
        leader = await ready(world)
        world.isolate(leader)
        looks = 0
        look = leader.multiraft.core.read_index.repeat

        def counted() -> None:
            nonlocal looks
            looks += 1
            assert looks < 1_000
            leader.multiraft.core.read_rounds.want(
                leader.multiraft.core.replicas[SHARD]
            )  # like a read that cannot start
            look()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(leader.multiraft.core.read_index, "repeat", counted)
            reads = [leader.get(b"k", timeout_ms=150) for _ in range(20)]
            assert all(isinstance(one, Refused) for one in await asyncio.gather(*reads))
        assert 1 <= looks <= 300 / ASK_ALL_MS


@simulated
async def test_a_read_sees_what_was_answered_before_it_began() -> None:
    """Alternate writes and reads during leader transfers. Each read must return the last acknowledged value."""

    async with World(seed=3) as world:
        for number in range(60):
            leader = await world.leader()
            value = b"%d" % number
            if not isinstance(await leader.put(b"k", value, timeout_ms=1_000), Results):
                continue
            if number % 10 == 5:
                leader.replica.transfer_away()
                leader.multiraft.mark(leader.replica)
            answers = await asyncio.gather(*(node.get(b"k", timeout_ms=400) for node in world.nodes.values()))
            assert {value_of(one) for one in answers if isinstance(one, Results)} <= {value}


@simulated
async def test_a_sleeping_group_answers() -> None:
    async with World() as world:
        leader = await ready(world)
        await world.until(lambda: all(node.replica.raw.asleep for node in world.nodes.values()), seconds=60)
        assert value_of(await leader.get(b"k")) == b"v"


@simulated
async def test_a_stale_read_asks_through_the_follower() -> None:
    async with World() as world:
        leader = await ready(world)
        follower = world.others(leader)[0]
        assert value_of(await follower.get(b"k", max_staleness_ms=0)) == b"v"
