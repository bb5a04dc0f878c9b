"""A node registers again after it was reported gone, exits if it was removed, and connects only to its peer set.

The meta leader passes removals to gossip. The coordinator's host, gossip and admin service are stubs.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvstore.base.errors import DuplicateName, StartRefused, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.base.versions import ClusterVersion
from kvstore.server.config.node import NodeConfig
from kvstore.server.gossip.events import MemberView
from kvstore.server.gossip.member import Member as GossipMember
from kvstore.server.gossip.member import MemberState
from kvstore.server.meta import members as member_records
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.members import Member, MemberRecord, Records
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.multiraft.peer_set import PeerSet
from kvstore.server.placement import coordinator as coordination
from kvstore.server.placement.coordinator import Coordinator
from kvstore.server.placement.service import PlacementService
from kvstore.server.replica.environment import Environment, NodeAddress

ALIVE, _, DEAD, LEFT = MemberState
A, B, C, D = (letter * 32 for letter in "abcd")


class FakeGossip:
    """Reports the states that a test sets."""

    def __init__(self, **states: MemberState) -> None:
        """`states` is keyed by node letter."""
        self.known = {letter * 32: member_of(letter * 32, state) for letter, state in states.items()}
        self.declared: list[str] = []

    def now(self) -> float:
        return 0.0

    def members(self) -> list[MemberView]:
        return [MemberView(member, 0.0, None, None) for member in self.known.values()]

    def member(self, node: str) -> GossipMember | None:
        return self.known.get(node)

    def alive(self, node: str) -> bool:
        member = self.known.get(node)
        return member is not None and not member.is_gone

    def declare_left(self, node: str) -> None:
        self.declared.append(node)
        self.known[node] = member_of(node, LEFT)


def member_of(node: str, state: MemberState = ALIVE, *, incarnation: int = 1_000_000) -> GossipMember:
    return GossipMember(node, f"n{node[0]}", f"{node[0]}:1", incarnation, state)


class FakeActions:
    def __init__(self) -> None:
        self.joins = 0
        self.error: Exception | None = None

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> dict[str, Any]:
        self.joins += 1
        if self.error is not None:
            raise self.error
        return {}


class FakeOffice:
    def __init__(self) -> None:
        self.rounds: list[Records | None] = []

    async def round(self, records: Records | None) -> None:
        self.rounds.append(records)


def descriptor_of(shard: int, nodes: str, conf: int = 1) -> ShardDescriptor:
    start, end = keyspace_range(shard)
    replicas = tuple(Replica(letter * 32, number) for number, letter in enumerate(nodes, 1))
    return ShardDescriptor(shard, shard, start, end, 1, conf, replicas)


@dataclass
class World:
    """This node is `a`. It holds the meta group if `meta` is set, and leads it if `leads` is."""

    monkeypatch: pytest.MonkeyPatch
    gossip: FakeGossip
    meta: ShardDescriptor | None = None
    leads: bool = False
    records: Records = field(default_factory=lambda: Records([], {}))
    placement_service: FakeOffice = field(default_factory=FakeOffice)
    actions: FakeActions = field(default_factory=FakeActions)
    peers: list[dict[str, str]] = field(default_factory=list)
    refused: list[BaseException] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.monkeypatch.setattr(coordination, "ROUND_SECONDS", 0.001)
        self.monkeypatch.setattr(member_records, "read_records", lambda _: self.records)
        self.neighbours = PeerSet(A, linger_ms=1_000)
        replicas: dict[int, Any] = {}
        if self.meta is not None:
            self.state = SimpleNamespace(descriptor=self.meta, revision=0)
            raw = SimpleNamespace(leader_id=1)
            replicas[META_SHARD] = SimpleNamespace(group=META_SHARD, state=self.state, raw=raw, failed="")
            self.neighbours.settle(META_SHARD, self.state, 0)
        core = SimpleNamespace(replicas=replicas, peer_set=self.neighbours)
        host = SimpleNamespace(core=core, leads=lambda _: self.leads)
        self.addresses: dict[str, NodeAddress] = {}
        self.version = ClusterVersion()
        environment = SimpleNamespace(
            cluster_version=self.version,
            config=NodeConfig(name="na", data=Path("/nowhere"), listen="127.0.0.1:7001"),
            node=A,
            addresses=self.addresses,
            address_of=self.addresses.get,
            clock=SimpleNamespace(boot_ms=lambda: 0),
            rng=random.Random(1),
        )
        gossip: Gossip = self.gossip
        self.coordinator = Coordinator(
            cast(MultiRaft, host),
            cast(Environment, environment),
            self.actions,
            gossip=gossip,
            placement_service=cast(PlacementService, self.placement_service),
            set_peers=self.peers.append,
            on_refused=self.refused.append,
        )

    def bind(self, nodes: str, *, removed: str = "") -> None:
        members = [Member(MemberRecord(f"n{letter}", letter * 32, f"record-{letter}:1"), 1) for letter in nodes]
        self.records = Records(members, {letter * 32: f"n{letter}" for letter in removed})
        self.state.revision += 1

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        task = asyncio.ensure_future(self.coordinator.run())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def rounds(self, count: int = 5) -> None:
        """Sleep long enough for at least `count` coordinator rounds."""
        await asyncio.sleep(0.004 * count)


async def test_it_registers_once_and_again_after_it_was_reported_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE))
    async with world.running():
        await world.rounds()
        assert world.actions.joins == 1
        world.gossip.known[A] = member_of(A, incarnation=1_000_001)  # the node refuted its death
        await world.rounds()
        assert world.actions.joins == 2
    assert not world.refused


async def test_it_asks_until_it_is_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE))
    world.actions.error = Unavailable("no leader")
    async with world.running():
        await world.rounds()
        assert world.actions.joins > 1
        world.actions.error = None
        await world.rounds(1)
        joins = world.actions.joins
        await world.rounds()
        assert world.actions.joins <= joins + 1


async def test_it_ends_when_the_cluster_does_not_want_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE))
    world.actions.error = DuplicateName("removed permanently")
    async with world.running():
        await world.rounds()
    assert [str(error) for error in world.refused] == ["DUPLICATE_NAME: removed permanently"]
    assert isinstance(world.refused[0], StartRefused)
    assert world.actions.joins == 1


async def test_it_ends_when_the_cluster_may_do_what_this_program_does_not_understand(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE))
    async with world.running():
        await world.rounds()
        assert not world.refused
        world.version.learn("999.0.0")
        await world.rounds()
    (error,) = world.refused
    assert isinstance(error, StartRefused)
    assert "999.0.0" in str(error)


async def test_it_connects_with_neighbours_as_soon_as_it_knows_where_they_are(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE, b=ALIVE), meta=descriptor_of(1, "abc"))
    world.addresses.update({node: NodeAddress(node[0], f"{node[0]}:1") for node in (B, D)})
    world.coordinator.connect()
    assert world.peers == [{B: "b:1"}]
    world.addresses[C] = NodeAddress("nc", "c:1")
    world.coordinator.connect()
    world.coordinator.connect()
    assert world.peers[1:] == [{B: "b:1", C: "c:1"}]  # reported once; d shares nothing with this node


async def test_a_record_says_where_a_node_is_until_gossip_has_heard_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE, b=ALIVE), meta=descriptor_of(1, "abc"))
    world.addresses[B] = NodeAddress("nb", "b:1")  # the address from gossip
    world.bind("abc")
    async with world.running():
        await world.rounds()
    assert world.addresses[B].address == "b:1"
    assert world.addresses[C].address == "record-c:1"


async def test_removals_are_reported_where_the_records_are_led(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, FakeGossip(a=ALIVE, b=ALIVE, c=DEAD, d=LEFT), meta=descriptor_of(1, "a"))
    world.bind("a", removed="bcde")  # e is unknown to gossip
    async with world.running():
        await world.rounds()
        assert world.gossip.declared == []
        world.leads = True
        await world.rounds()
    assert world.gossip.declared == [B, C]


async def test_the_placement_service_hears_of_every_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """The service runs whether or not this node is the meta leader, so that it knows when to stop the driver."""
    world = World(monkeypatch, FakeGossip(a=ALIVE), meta=descriptor_of(1, "a"))
    async with world.running():
        await world.rounds()
        world.bind("ab")
        await world.rounds()
    assert len(world.placement_service.rounds) > 2
    assert world.placement_service.rounds[-1] is world.records
