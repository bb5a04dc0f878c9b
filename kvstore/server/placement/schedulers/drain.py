"""Empties a draining node: leaders first, so that clients do not wait, then replicas. Also moves replicas off a
disk that is filling up, and single replicas on request.

Invariant: a replica is removed only after it has been replaced; otherwise the drain waits and reports why. The
           exception is a two-node cluster, where repair shrinks each shard to one replica (view.homes).
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvstore.base.errors import Unavailable
from kvstore.server.placement.model.filters import BUSY, best_target, blocked_by, can_send, is_filling_up, veto
from kvstore.server.placement.model.moves import replace, successor, transfer
from kvstore.server.placement.model.observed import Health, ShardView
from kvstore.server.placement.model.operators import Kind, Plan
from kvstore.server.placement.model.safety import danger, has_quorum
from kvstore.server.placement.model.view import View

BLOCKED_MAX = 10  # blocked shards listed in the progress report
REPLICA_BYTES = 8 << 20  # fixed cost of moving a replica, expressed in bytes


def drain(view: View) -> Iterator[Plan]:
    for node in [one for one in view.nodes.values() if one.draining and one.health != Health.REMOVED]:
        for shard in _idle(view, tuple(view.leaders[node.id])):
            to = successor(view, shard, but=node.id)
            if not view.has_room() or view.transfers >= view.thresholds.transfers_max:
                break
            if to is not None and shard.leader == node.id and has_quorum(view, shard):
                yield transfer(view, shard, to=to, kind=Kind.DRAIN, reason=f"{node.name} is being drained")
        for shard in _idle(view, tuple(view.replicas[node.id])):
            if not view.has_room():
                return
            if shard.leader == node.id and successor(view, shard, but=node.id) is not None:
                continue  # transfer the leadership first
            if plan := _move(view, shard, node.id, f"{node.name} is being drained"):
                yield plan


def make_room(view: View) -> Iterator[Plan]:
    """A follower stores every write, whether or not it has room. The largest replicas leave first."""
    for node in [one for one in view.serving() if is_filling_up(view, one)]:
        if all(is_filling_up(view, one) for one in view.serving()):
            return
        largest = sorted(view.replicas[node.id], key=lambda shard: (-view.shards[shard].data_bytes, shard))
        for shard in _idle(view, tuple(largest)):
            if not view.has_room():
                return
            if plan := _move(view, shard, node.id, f"the disk of {node.name} is filling up"):
                yield plan


def _idle(view: View, shards: tuple[int, ...]) -> Iterator[ShardView]:
    for shard in shards:
        known = view.shards[shard]
        if shard not in view.running and not view.rests(shard) and not known.joint and not known.learners:
            yield known


def _move(view: View, shard: ShardView, node: str, reason: str) -> Plan | None:
    if node not in shard.voters or shard.leader is None or len(shard.voters) > view.wanted(shard):
        return None  # repair removes surplus voters
    if not can_send(view, shard):
        return None
    target = best_target(view, shard, away=node)
    if target is None:
        return None
    plan = replace(view, shard, away=node, to=target.id, kind=Kind.DRAIN, reason=reason)
    return plan if danger(view, shard, plan) is None else None


def take_off(view: View, shard: ShardView, node: str) -> Plan | None:
    """Plan the replacement of one replica. Returns None if it is surplus or no node can take it, so that it should
    simply be removed. Raises Unavailable if a replacement is only temporarily impossible."""
    if node not in shard.voters or len(shard.voters) > view.wanted(shard):
        return None
    if all(veto(view, shard, one, away=node) not in (None, BUSY) for one in view.nodes.values()):
        return None
    candidates = can_send(view, shard) and view.has_room() and not shard.joint
    target = best_target(view, shard, away=node) if candidates else None
    if target is None:
        raise Unavailable(
            f"shard {shard.id} cannot be copied now: other moves are in progress, or it has no leader; try again"
        )
    reason = f"removal of the replica on {view.name(node)} was requested"
    plan = replace(view, shard, away=node, to=target.id, kind=Kind.DRAIN, reason=reason)
    objection = danger(view, shard, plan)
    if objection is not None:
        raise Unavailable(f"shard {shard.id}: {objection}")
    return plan


@dataclass(frozen=True, slots=True)
class DrainState:
    """The progress of a drain.

    `blocked`: up to BLOCKED_MAX (shard, reason) pairs. `work`: see `work_left`. `movable`: the unblocked part of
    `work`, or 0 if `blocked` may be truncated.
    """

    leaders: int
    replicas: int
    data_bytes: int
    moving: int
    blocked: tuple[tuple[int, str], ...]
    work: int
    movable: int

    @property
    def done(self) -> bool:
        return self.replicas == 0


def work_left(view: View, node: str) -> int:
    """Return the bytes to move off the node, plus a fixed cost per replica."""
    return sum(map(_work, _shards_on(view, node)))


def _shards_on(view: View, node: str) -> list[ShardView]:
    return [shard for shard in view.shards.values() if node in shard.nodes]


def _work(shard: ShardView) -> int:
    return shard.data_bytes + REPLICA_BYTES


def drain_state(view: View, node: str) -> DrainState:
    """Summarize what is observed on the node, without counting running plans as completed."""
    shards = _shards_on(view, node)
    blocked: list[tuple[int, str]] = []
    for shard in shards:
        if len(blocked) < BLOCKED_MAX and shard.id not in view.running and node in shard.voters:
            why = _obstacle(view, shard, node)
            if why is not None:
                blocked.append((shard.id, why))
    work = sum(map(_work, shards))
    stuck = sum(_work(view.shards[shard]) for shard, _ in blocked)
    return DrainState(
        leaders=sum(shard.leader == node for shard in shards),
        replicas=len(shards),
        data_bytes=sum(shard.data_bytes for shard in shards),
        moving=sum(shard.id in view.running for shard in shards),
        blocked=tuple(blocked),
        work=work,
        movable=work - stuck if len(blocked) < BLOCKED_MAX else 0,
    )


def _obstacle(view: View, shard: ShardView, node: str) -> str | None:
    if not has_quorum(view, shard):
        return "it has no quorum"
    if shard.leader is None:
        return "it has no leader"
    if view.rests(shard.id):
        return "its last move failed and will be retried; see `kvctl operators`"
    if len(shard.voters) > view.wanted(shard) or not view.has_room() or not can_send(view, shard):
        return None  # queued, not blocked
    if best_target(view, shard, away=node) is not None:
        return None
    busy = any(view.receiving[one.id] >= view.thresholds.receiving_max for one in view.serving())
    return None if busy else f"no node can take its replica: {blocked_by(view, shard, away=node)}"
