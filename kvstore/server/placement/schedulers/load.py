"""Separates hot shards, keeping each node's leader load near the mean.

It prefers a leader transfer, and moves a replica to an idle node only if all voters are busy. Three rules keep
fluctuating load from causing oscillation: a minimum difference, a required margin, and a cooldown after each move.

Invariant: a move leaves the target less busy than the source was, by a margin, and keeps leader counts in bounds.
           Replica counts may exceed their bounds by one, which balancing corrects by moving an idle follower.
"""

from collections.abc import Iterator
from heapq import nsmallest

from kvstore.base.ids import META_SHARD
from kvstore.server.placement.model.filters import can_send, crowding_after, keeps_spread, veto
from kvstore.server.placement.model.moves import make_plan, transfer
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Plan, Step, StepKind
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.leaders import leader_bounds, leader_counts
from kvstore.server.placement.schedulers.replicas import Distance, in_bounds, replica_distances

MARGIN = 0.05  # of the mean load of a node
MOVES_MAX = 500  # skip shards with less than 1/MOVES_MAX of the excess load
OPTIONS_MAX = 8  # best candidates evaluated in full
GIVERS_MAX = 8  # nodes considered for giving up a leader to make room
IDLE_MAX = 4  # shards considered on each of those nodes
SHARDS_MAX = 100  # hottest shards considered per node


def balance_load(view: View) -> Iterator[Plan]:
    while view.has_room() and view.transfers < view.thresholds.transfers_max:
        plans = _next(view)
        if not plans:
            return
        yield from plans


def _next(view: View) -> list[Plan]:
    nodes = view.leading()
    if len(nodes) < 2:
        return []
    mean = sum(view.load[node] for node in nodes) / len(nodes)
    source = max(nodes, key=lambda node: (view.load[node], node))
    limit = mean + max(view.thresholds.load_tolerance * mean, view.thresholds.load_ignored)
    if view.load[source] <= limit:
        return []
    margin = MARGIN * mean
    hottest = sorted((view.shards[one] for one in view.leaders[source]), key=lambda one: (-one.load, one.id))
    least = (view.load[source] - mean) / MOVES_MAX
    hottest = [
        one for one in hottest[:SHARDS_MAX] if one.load > least and one.id != META_SHARD and view.is_stable(one.id)
    ]
    reason = f"{view.name(source)} serves {view.load[source]} operations per second; the mean is {mean:.0f}"
    return _transfer(view, hottest, source, margin, reason) or _move(view, hottest, source, margin, reason)


def _transfer(view: View, hottest: list[ShardView], source: str, margin: float, reason: str) -> list[Plan]:
    options = []
    for shard in hottest:
        for node in shard.voters:
            if node != source and view.may_lead(node):
                gain = _gain(view, shard, source, node)
                if gain > margin:
                    options.append((-gain * shard.load, shard.id, node))
    for _gained, shard_id, to in sorted(options)[:OPTIONS_MAX]:
        shard = view.shards[shard_id]
        plan = transfer(view, shard, to=to, kind=Kind.LOAD, reason=reason)
        if chosen := _with_room(view, plan, shard, source, to):
            return chosen
    return []


def _move(view: View, hottest: list[ShardView], source: str, margin: float, reason: str) -> list[Plan]:
    """Move a follower of a hot shard to an idle node, and make it the leader."""
    numbers = replica_distances(view)
    idle = [view.nodes[node] for node in sorted(view.leading(), key=lambda node: (view.load[node], node))]
    for shard in hottest[:OPTIONS_MAX]:
        if not can_send(view, shard):
            continue
        for node in idle:
            if _gain(view, shard, source, node.id) <= margin:
                break  # the next ones are busier
            away = None if veto(view, shard, node) else _least_needed(view, shard, source, node.id, numbers)
            if away is not None:
                steps = (
                    Step(StepKind.ADD_LEARNER, node.id),
                    Step(StepKind.SWAP, node.id, away),
                    Step(StepKind.TRANSFER, node.id),
                )
                nodes = (*(one for one in shard.nodes if one != away), node.id)
                plan = make_plan(view, shard, Kind.LOAD, list(steps), nodes, node.id, reason)
                if chosen := _with_room(view, plan, shard, source, node.id):
                    return chosen
    return []


def _least_needed(view: View, shard: ShardView, source: str, to: str, numbers: dict[str, Distance]) -> str | None:
    """Choose the follower that the new replica replaces."""
    candidates = [
        one
        for one in shard.voters
        if one != source
        and in_bounds(numbers, away=one, to=to, slack=1.0)
        and keeps_spread(view, shard, away=one, to=to)
    ]
    return min(candidates, key=lambda one: (crowding_after(view, shard, away=one, to=to), one), default=None)


def _with_room(view: View, plan: Plan, shard: ShardView, source: str, target: str) -> list[Plan]:
    """Return the plan if leader counts stay in bounds. Otherwise make room by transferring an idle shard's
    leadership to the source or off the target, provided that this costs less than the plan gains.

    Both begin together. Otherwise a less busy shard could take the room, and be exchanged again without end.
    """
    least, most = leader_bounds(view)
    counts = leader_counts(view)
    cost_max = shard.load * _gain(view, shard, source, target) / 2
    if counts[source] - 1 < least:
        givers = [node for node in counts if node != source and counts[node] - 1 >= least]
        givers = [target] if counts[target] + 1 > most else [one for one in givers if view.is_followed_by(one, source)]
        receivers = {source}
    elif counts[target] + 1 > most:
        givers = [target]
        receivers = {node for node in counts if node != source and counts[node] + 1 <= most}
    else:
        return [plan]
    for giver in sorted(givers, key=lambda node: (node != target, -counts[node], node))[:GIVERS_MAX]:
        candidates = [
            view.shards[one]
            for one in view.leaders[giver]
            if one != META_SHARD and not receivers.isdisjoint(view.shards[one].voters) and view.is_stable(one)
        ]
        for one in nsmallest(IDLE_MAX, candidates, key=_load_of):
            for to in sorted(receivers.intersection(one.voters)):
                if one.load * (view.load[to] - view.load[giver] + one.load) < cost_max and one.leader == giver:
                    reason = f"in exchange for a busier shard: {plan.reason}"
                    exchange = transfer(view, one, to=to, kind=Kind.LOAD, reason=reason)
                    return [exchange, plan] if view.has_room_for_two_transfers() else [exchange]
    return []


def _load_of(shard: ShardView) -> tuple[int, int]:
    return shard.load, shard.id


def _gain(view: View, shard: ShardView, source: str, target: str) -> float:
    """How far the target's new load stays below the source's old load."""
    return view.load[source] - view.load[target] - shard.load
