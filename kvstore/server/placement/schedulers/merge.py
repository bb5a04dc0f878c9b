"""Merges small, idle neighbours, because every shard costs memory and heartbeats and fragments batches.

The right shard's replicas first move to the left shard's nodes. Recently split or merged shards are skipped.

Invariant: the merged shard is below the split thresholds for both size and load.
"""

from collections.abc import Iterator
from dataclasses import replace as changed

from kvstore.base.errors import Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.limits import MIB
from kvstore.server.placement.model.filters import can_send, crowding_after, veto
from kvstore.server.placement.model.moves import make_plan, replace
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Plan, Step, StepKind
from kvstore.server.placement.model.safety import danger
from kvstore.server.placement.model.shard_size import merge_bytes
from kvstore.server.placement.model.view import View

MERGES_MAX = 8
"""Concurrent merges. Each blocks a shard's requests for a few milliseconds."""


def merge(view: View) -> Iterator[Plan]:
    for number in list(view.small):
        if not view.has_room() or len(view.merge_targets) >= MERGES_MAX:
            return
        if view.shape_seconds(number) < view.thresholds.merge_after_seconds:
            continue  # checked first: it is cheap and rules out most shards
        source = view.shards[number]
        if source.data_bytes >= merge_bytes(view, source.keyspace):
            continue
        target = view.ranges.left_of(source)
        if target is None or META_SHARD in (source.id, target.id) or not _may_merge(view, target, source):
            continue
        plan = plan_merge(view, target, source, reason=_reason(target, source))
        if plan is not None:
            yield plan


def merge_into(view: View, source: int, target: int) -> Plan:
    """Plan a requested merge, regardless of size. Raises Unavailable."""
    right, left = view.shards.get(source), view.shards.get(target)
    if right is None or left is None or target in view.running or target in view.merge_targets:
        raise Unavailable(f"shard {source} or {target} is being changed or has not been reported yet; try again")
    plan = plan_merge(view, left, right, reason="on request")
    if plan is None:
        reasons = "one of them is down, full, being drained or receiving other replicas"
        raise Unavailable(f"cannot move the replicas of shard {source} to the nodes of shard {target} now: {reasons}")
    objection = danger(view, right, plan)
    if objection is not None:
        raise Unavailable(f"shard {source}: {objection}")
    return plan


def _may_merge(view: View, target: ShardView, source: ShardView) -> bool:
    thresholds = view.thresholds
    if source.data_bytes + target.data_bytes >= merge_bytes(view, source.keyspace):
        return False
    if (source.load + target.load) * 2 >= thresholds.split_load:
        return False
    if view.shape_seconds(target.id) < thresholds.merge_after_seconds:
        return False
    return view.is_stable(source.id) and view.is_stable(target.id)


def _reason(target: ShardView, source: ShardView) -> str:
    size, load = (source.data_bytes + target.data_bytes) / MIB, source.load + target.load
    return f"together with shard {target.id} it has {size:.1f} MiB and {load} operations per second"


def plan_merge(view: View, target: ShardView, source: ShardView, *, reason: str) -> Plan | None:
    """Plan to move the source's replicas to the target's nodes and merge. None if a replica cannot move now."""
    steps: list[Step] = []
    simulated = source
    for away in [node for node in source.voters if node not in target.voters]:
        # Stay on the same host if possible, so that no host holds the majority between two moves.
        free = [node for node in target.voters if node not in simulated.voters]
        crowding = {node: crowding_after(view, simulated, away=away, to=node) for node in free}
        to = min(free, key=crowding.__getitem__, default=None)
        if to is None or veto(view, source, view.nodes[to]) is not None or not can_send(view, source):
            return None
        plan = replace(view, simulated, away=away, to=to, kind=Kind.MERGE, reason="")
        steps += plan.steps
        voters = (*(node for node in simulated.voters if node != away), to)
        simulated = changed(simulated, voters=voters, leader=plan.placement.leader)
    if set(simulated.voters) != set(target.voters) or target.learners or source.learners:
        return None
    steps.append(Step(StepKind.MERGE, target=target.id))
    return make_plan(view, source, Kind.MERGE, steps, (), None, reason)
