"""Chooses the nodes for the first shard of a new keyspace.

Called by: admin/keyspaces.
"""

from kvstore.base.errors import Unavailable
from kvstore.server.placement.model.observed import Health, NodeView
from kvstore.server.placement.model.view import View


def choose_founders(view: View, count: int) -> list[str]:
    """Choose up to `count` nodes in service, spread over zones and hosts: the emptiest, and the rest of its preferred
    set. Raises Unavailable.

    Rather than give one host the majority, a minority may be nodes that are out of service. A node that is down gets
    its replica from the leader when it returns.
    """
    candidates = [node for node in view.serving() if not (node.disk_full or node.silent)]
    if not candidates:
        raise Unavailable("no node in service has room for a new keyspace")
    shares, preferred = view.shares(), view.preferred(count)
    chosen: list[str] = []

    def rank(node: NodeView) -> tuple[object, ...]:
        fullness = len(view.replicas[node.id]) / max(shares.get(node.id, 0.0), 1e-9)
        nodes = (*chosen, node.id)
        return view.crowding(nodes), preferred.distance(frozenset(nodes)), fullness, len(view.leaders[node.id]), node.id

    while len(chosen) < count and len(chosen) < len(candidates):
        chosen.append(min((node for node in candidates if node.id not in chosen), key=rank).id)
    limit = view.host_limit(count)
    absent: list[str] = []
    for node in reversed(chosen.copy()):
        hosts = view.by_host((*chosen, *absent))
        if hosts[view.nodes[node].host] > limit and 2 * (len(absent) + 1) < len(chosen) + len(absent):
            others = [one for one in view.nodes.values() if one.health != Health.REMOVED and one not in candidates]
            apart = [one for one in others if one.id not in absent and hosts[one.host or one.id] < limit]
            if apart:
                chosen.remove(node)
                absent.append(min(apart, key=lambda one: (one.health != Health.UP, rank(one))).id)
    # The first founder campaigns first, so put the healthiest node with the fewest leaders there.
    return [*sorted(chosen, key=lambda node: (view.nodes[node].severity, len(view.leaders[node]), node)), *absent]
