"""Combines the nodes' /v1/status responses for `kvctl status` and `kvstore dev`. No I/O.

Invariant: if two nodes claim to lead a shard, the higher term wins.
Invariant: missing fields are tolerated, because nodes may run different versions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvstore.base.damage_text import unrepaired_shards

LAG_ENTRIES = 1_000  # well above the normal lag of a busy follower


@dataclass(frozen=True, slots=True)
class ReplicaView:
    """A replica as reported by its node."""

    shard: int
    role: str  # leader, follower, candidate, pre-candidate, learner, ...
    term: int
    applied: int
    leader: str | None  # name of the leader that it knows


@dataclass(frozen=True, slots=True)
class NodeView:
    """`up` = it answered. `note` says why not."""

    name: str
    address: str
    up: bool
    note: str = ""
    uptime_seconds: float | None = None
    version: str = ""
    replicas: Mapping[int, ReplicaView] = field(default_factory=dict)
    raw: Mapping[str, Any] = field(default_factory=dict)  # the status as the node gave it

    @property
    def leads(self) -> tuple[int, ...]:
        return tuple(shard for shard, replica in self.replicas.items() if replica.role == "leader")

    @property
    def awaits_repair(self) -> bool:
        """Whether a replica has stopped, does not vote or is damaged. Its shard may not survive another restart."""
        return bool(unrepaired_shards(self.raw.get("disk"))) or any(
            row.get("problem") or row.get("damaged") for row in self.raw.get("shards", ())
        )


def is_beyond_budget(status: Mapping[str, Any]) -> bool:
    memory = status.get("memory") or {}  # absent before 0.5
    return 0 < (memory.get("budget_bytes") or 0) < (memory.get("used_bytes") or 0)


def lagging(nodes: Sequence[NodeView]) -> list[str]:
    """The nodes with a voter that has applied much less than another. A learner is expected to be behind."""
    newest: dict[int, int] = {}
    for node in nodes:
        for shard, replica in node.replicas.items():
            newest[shard] = max(newest.get(shard, 0), replica.applied)
    return [
        node.name
        for node in nodes
        if any(
            one.role != "learner" and newest[one.shard] - one.applied > LAG_ENTRIES for one in node.replicas.values()
        )
    ]


def node_view(status: Mapping[str, Any], *, name: str, address: str) -> NodeView:
    """From the answer to GET /v1/status."""
    uptime_ms = status.get("uptime_ms")
    replicas = {}
    rows = status.get("shards")
    for row in rows if isinstance(rows, list) else ():
        shard = int(row.get("id", 0))
        replicas[shard] = ReplicaView(
            shard=shard,
            role=str(row.get("role", "?")),
            term=int(row.get("term") or 0),
            applied=int(row.get("applied") or 0),
            leader=row.get("leader"),
        )
    return NodeView(
        name=str(status.get("name", name)),
        address=address,
        up=True,
        uptime_seconds=uptime_ms / 1000 if isinstance(uptime_ms, int) else None,
        version=str(status.get("version", "")),
        replicas=dict(sorted(replicas.items())),
        raw=status,
    )


def incomplete_keyspaces(statuses: Iterable[Mapping[str, Any]]) -> list[str]:
    """The keyspaces that every node reports as incomplete. One node's routes may only be late."""
    reports = [set(status["incomplete_keyspaces"]) for status in statuses if "incomplete_keyspaces" in status]
    return sorted(set.intersection(*reports)) if reports else []


def reasons_of(node: Mapping[str, Any]) -> dict[str, str]:
    """The texts of a node's health record by kind, from its status or its row in a status update."""
    return {one["kind"]: one["text"] for one in (node.get("health") or {}).get("reasons", ())}


def titled(name: str, host: str | None) -> str:
    return f"{name} on host {host}" if host else name


def is_replacing(member: Mapping[str, Any], statuses: Iterable[Mapping[str, Any]]) -> bool:
    """Whether the member runs but does not answer, because it waits to replace its lost data directory."""
    return any(member.get("node_id") in status.get("replacing", ()) for status in statuses)


@dataclass(frozen=True, slots=True)
class ShardView:
    """`leader` is None while no node that is up leads it."""

    id: int
    leader: str | None
    term: int


def shard_views(nodes: Sequence[NodeView]) -> list[ShardView]:
    """Each shard's leader, according to the nodes' reports."""
    numbers = sorted({shard for node in nodes for shard in node.replicas})
    views = []
    for shard in numbers:
        replicas = [(node, node.replicas[shard]) for node in nodes if node.up and shard in node.replicas]
        leaders = [(replica.term, node.name) for node, replica in replicas if replica.role == "leader"]
        term = max((replica.term for _, replica in replicas), default=0)
        views.append(ShardView(id=shard, leader=max(leaders)[1] if leaders else None, term=term))
    return views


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
