"""Stands in for gossip beside the placement services of simulated nodes."""

from kvstore.base.ids import META_SHARD
from kvstore.server.gossip.events import MemberView
from kvstore.server.gossip.member import Member as GossipMember
from kvstore.server.gossip.member import MemberState
from tests.server.replica.world import SimNode, World


class FakeGossip:
    """Fulfils `census.Gossip`: the states that a test sets."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.dead: dict[str, float] = {}  # node -> time of death

    def now(self) -> float:
        return 100.0

    def members(self) -> list[MemberView]:
        found = []
        for node in self.world.nodes.values():
            state = MemberState.DEAD if node.node in self.dead else MemberState.ALIVE
            member = GossipMember(node.node, node.name, node.address, 1, state)
            found.append(MemberView(member, self.dead.get(node.node, 0.0), None, None))
        return found

    def member(self, node: str) -> GossipMember | None:
        return next((view.member for view in self.members() if view.member.node == node), None)

    def alive(self, node: str) -> bool:
        return node not in self.dead

    def declare_left(self, node: str) -> None: ...


async def leader_of(world: World) -> SimNode:
    def found() -> list[SimNode]:
        nodes = [node for node in world.nodes.values() if node.running and META_SHARD in node.multiraft.core.replicas]
        return [node for node in nodes if node.multiraft.core.replicas[META_SHARD].leads is not None]

    await world.until(lambda: bool(found()))
    return found()[0]
