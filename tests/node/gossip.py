"""Fast gossip, and what the nodes believe about each other."""

from typing import Any

from kvstore.node import Node
from kvstore.server.gossip.member import MemberState
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.node.serving import FAST

QUICK: dict[str, Any] = {**FAST, "gossip_ms": 200}
ALIVE, SUSPECT, DEAD, LEFT = MemberState


def states(node: Node) -> dict[str, MemberState]:
    return {view.member.name: view.member.state for view in node.gossip.driver.members()}


async def all_alive(cluster: LocalCluster) -> None:
    wanted = dict.fromkeys(cluster.nodes, ALIVE)
    await until(lambda: all(states(node) == wanted for node in cluster.nodes.values()))
