"""Plan builders for the schedulers: add, remove or replace a replica, or transfer the leadership.

A replacement never reduces the voter count or leaves it even for long. The new replica catches up as a learner; one
joint change then promotes it and removes the old one.
"""

from kvstore.base.health import Ailment
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Placement, Plan, Step, StepKind
from kvstore.server.placement.model.view import View


def make_plan(
    view: View, shard: ShardView, kind: Kind, steps: list[Step], nodes: tuple[str, ...], leader: str | None, reason: str
) -> Plan:
    return Plan(
        kind=kind,
        shard=shard.id,
        version=shard.version,
        conf=shard.conf,
        steps=tuple(steps),
        placement=Placement(nodes, leader),
        sender=shard.leader,
        reason=reason,
    )


def successor(view: View, shard: ShardView, *, but: str) -> str | None:
    """Choose a leader other than `but`: the healthiest serving voter with the fewest leaders.

    A node with damage is no choice: its replica may need the present leader's copy for its rebuild. One that fails
    `View.may_lead` is the last choice, so check that if the move is optional.
    """
    serving = [node for node in shard.voters if node != but and view.in_service(node) and view.serves(shard, node)]
    candidates = [node for node in serving if Ailment.DAMAGE not in view.nodes[node].ailments]

    def rank(node: str) -> tuple[object, ...]:
        return not view.may_lead(node), view.nodes[node].severity, len(view.leaders[node]), view.load[node], node

    return min(candidates, key=rank, default=None)


def transfer(view: View, shard: ShardView, *, to: str, kind: Kind, reason: str) -> Plan:
    return make_plan(view, shard, kind, [Step(StepKind.TRANSFER, to)], shard.nodes, to, reason)


def add(view: View, shard: ShardView, *, to: str, kind: Kind, reason: str) -> Plan:
    steps = [Step(StepKind.ADD_LEARNER, to), Step(StepKind.PROMOTE, to)]
    return make_plan(view, shard, kind, steps, (*shard.nodes, to), shard.leader, reason)


def promote(view: View, shard: ShardView, *, node: str, kind: Kind, reason: str) -> Plan:
    return make_plan(view, shard, kind, [Step(StepKind.PROMOTE, node)], shard.nodes, shard.leader, reason)


def swap(view: View, shard: ShardView, *, node: str, away: str, kind: Kind, reason: str) -> Plan | None:
    """Replace the voter on `away` with the learner on `node`. None if `away` leads and has no successor."""
    nodes = tuple(one for one in shard.nodes if one != away)
    if shard.leader != away:
        return make_plan(view, shard, kind, [Step(StepKind.SWAP, node, away)], nodes, shard.leader, reason)
    to = successor(view, shard, but=away)
    if to is None:
        return None
    steps = [Step(StepKind.TRANSFER, to), Step(StepKind.SWAP, node, away)]
    return make_plan(view, shard, kind, steps, nodes, to, reason)


def remove(view: View, shard: ShardView, *, node: str, kind: Kind, reason: str) -> Plan | None:
    """Remove the replica on `node`. None if it leads and has no successor."""
    nodes = tuple(one for one in shard.nodes if one != node)
    if shard.leader != node:
        return make_plan(view, shard, kind, [Step(StepKind.REMOVE, node)], nodes, shard.leader, reason)
    to = successor(view, shard, but=node)
    if to is None:
        return None
    steps = [Step(StepKind.TRANSFER, to), Step(StepKind.REMOVE, node)]
    return make_plan(view, shard, kind, steps, nodes, to, reason)


def replace(view: View, shard: ShardView, *, away: str, to: str, kind: Kind, reason: str) -> Plan:
    """Move the voter on `away` to `to`. If it leads, another voter takes over first, or else the new replica."""
    nodes = (*(one for one in shard.nodes if one != away), to)
    steps = [Step(StepKind.ADD_LEARNER, to)]
    leader = shard.leader
    if leader != away:
        steps.append(Step(StepKind.SWAP, to, away))
    elif (next_leader := successor(view, shard, but=away)) is not None:
        leader = next_leader
        steps += [Step(StepKind.TRANSFER, leader), Step(StepKind.SWAP, to, away)]
    else:
        leader = to
        steps += [Step(StepKind.PROMOTE, to), Step(StepKind.TRANSFER, to), Step(StepKind.REMOVE, away)]
    return make_plan(view, shard, kind, steps, nodes, leader, reason)
