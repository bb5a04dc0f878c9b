"""Combines the nodes' /v1/status responses for `kvctl status` and `kvstore dev`. No I/O.

Invariant: if two nodes claim to lead a shard, the higher term wins.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvstore.base import documents

ID_DIGITS = 8  # of a node's id, as the log shows them


@dataclass(frozen=True, slots=True)
class NodeView:
    """`up` = it answered. `note` says why not."""

    name: str
    address: str
    up: bool
    note: str = ""
    version: str = ""
    status: documents.Status | None = None

    @property
    def replicas(self) -> list[documents.ReplicaStatus]:
        return self.status["shards"] if self.status else []

    @property
    def leads(self) -> list[int]:
        return sorted(replica["id"] for replica in self.replicas if replica["role"] == "leader")

    @property
    def uptime_seconds(self) -> float | None:
        return self.status["uptime_ms"] / 1_000 if self.status else None


def node_view(status: documents.Status, *, address: str) -> NodeView:
    return NodeView(status["name"], address, up=True, version=status["version"], status=status)


@dataclass(frozen=True, slots=True)
class ShardView:
    """`leader` is None while no node that is up leads it."""

    id: int
    leader: str | None
    term: int


def shard_views(nodes: Sequence[NodeView]) -> list[ShardView]:
    """Each shard's leader, according to the nodes' reports."""
    terms: dict[int, int] = {}
    claims: dict[int, list[tuple[int, str]]] = {}
    for node in nodes:
        for replica in node.replicas:
            terms[replica["id"]] = max(terms.get(replica["id"], 0), replica["term"])
            if replica["role"] == "leader":
                claims.setdefault(replica["id"], []).append((replica["term"], node.name))
    leaders = {shard: max(claimed)[1] for shard, claimed in claims.items()}
    return [ShardView(shard, leaders.get(shard), term) for shard, term in sorted(terms.items())]


def changes(before: Sequence[NodeView], after: Sequence[NodeView], scheme: str = "http") -> list[str]:
    """Describe the node and leader changes between two observations."""
    lines = []
    was_up = {node.name: node.up for node in before}
    for node in after:
        if node.up and not was_up.get(node.name, False):
            lines.append(f"{node.name} is up at {scheme}://{node.address}")
        elif not node.up and was_up.get(node.name, False):
            lines.append(f"{node.name} does not answer")
    led = {shard.id: shard for shard in shard_views(before)}
    for shard in shard_views(after):
        old = led.get(shard.id)
        if shard.leader is None:
            if old is not None and old.leader is not None:
                lines.append(f"shard {shard.id} has no leader")
        elif old is None or (old.leader, old.term) != (shard.leader, shard.term):
            lines.append(f"{shard.leader} leads shard {shard.id} in term {shard.term}")
    return lines
