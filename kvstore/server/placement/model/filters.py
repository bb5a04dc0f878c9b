"""Filters that decide whether a node may receive a replica. Each returns the reason for a veto, or None.

Users see these reasons when a drain is blocked.

Invariant: a node that passes all filters is safe to try; choosing the best one is up to the scheduler.
Invariant: no replacement gives one host a shard's majority while the cluster has enough hosts, even if some are down.
           A shard that waits for a host recovers from a second outage by itself, and survives the loss of any one
           host's disks. One that has doubled up does not.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cache

from kvstore.base.health import STALLS
from kvstore.base.ids import META_SHARD
from kvstore.server.placement.model.observed import Health, NodeView, ShardView
from kvstore.server.placement.model.operators import Kind
from kvstore.server.placement.model.shares import Crowding
from kvstore.server.placement.model.view import View

Filter = Callable[[View, ShardView, NodeView], str | None]
ABOVE_MARK = "its disk is nearly full, by disk_used_max"
BUSY = "it is receiving other replicas"
NOT_REPORTING = "the placement driver has no recent report from it; unless it has just started, check its log"
SHARED_HOST = "its host would hold the shard's majority"


def not_up(view: View, shard: ShardView, node: NodeView) -> str | None:
    if node.health == Health.REMOVED:
        return "it was removed from the cluster"
    return "it is down" if node.health == Health.DOWN else None


def drains(view: View, shard: ShardView, node: NodeView) -> str | None:
    return "it is being drained" if node.draining else None


def has_a_replica(view: View, shard: ShardView, node: NodeView) -> str | None:
    has = node.id in shard.nodes or node.id in view.placed(shard.id).nodes
    return "it has a replica already" if has else None


def avoided(view: View, shard: ShardView, node: NodeView) -> str | None:
    return "a recent attempt to add a replica there failed" if view.avoids(shard.id, node.id) else None


def silent(view: View, shard: ShardView, node: NodeView) -> str | None:
    return NOT_REPORTING if node.silent else None


def disk_full(view: View, shard: ShardView, node: NodeView) -> str | None:
    """Includes the incoming shard's size, since the snapshot must fit."""
    return "its disk is nearly full" if node.disk_full or not _fits(shard, node, _used_bytes_safe(node)) else None


def _fits(shard: ShardView, node: NodeView, used_bytes_max: float) -> bool:
    return node.capacity_bytes <= 0 or node.used_bytes - node.reusable_bytes + shard.data_bytes <= used_bytes_max


def is_filling_up(view: View, node: NodeView) -> bool:
    """Whether replicas should leave the node: halfway from where it receives no more to where it refuses writes."""
    limit = (_used_bytes_max(view, node) + node.capacity_bytes - node.floor_bytes) / 2
    return node.disk_full or (node.capacity_bytes > 0 and node.used_bytes - node.reusable_bytes > limit)


def _used_bytes_max(view: View, node: NodeView) -> float:
    kept = (1 - view.thresholds.disk_used_max) * (node.counted_bytes or node.capacity_bytes)
    return min(node.capacity_bytes - kept, _used_bytes_safe(node))


def _used_bytes_safe(node: NodeView) -> float:
    """Stays below the point at which the node refuses writes, so that a replica that has left does not come back."""
    return node.capacity_bytes - 1.25 * node.floor_bytes


def stalled(view: View, shard: ShardView, node: NodeView) -> str | None:
    """Unless every node is: slow disks everywhere must not stop repairs."""
    is_alone = not STALLS.isdisjoint(node.ailments) and any(STALLS.isdisjoint(one.ailments) for one in view.serving())
    return "its disk is slow" if is_alone else None


def busy(view: View, shard: ShardView, node: NodeView) -> str | None:
    return BUSY if view.receiving[node.id] >= view.thresholds.receiving_max else None


FILTERS: tuple[Filter, ...] = (not_up, drains, has_a_replica, silent, avoided, disk_full, stalled)
"""They also stop a repair. A reason that may yield to one belongs in `veto` and `repair_target`."""


def veto(view: View, shard: ShardView, node: NodeView, *, away: str | None = None) -> str | None:
    """Return the first reason why the node cannot receive a replica of the shard, or None if it can. `away`: the voter
    that it would replace."""
    for one in FILTERS:
        reason = one(view, shard, node)
        if reason is not None:
            return reason
    if node.host and away is not None and view.concentrates(shard, away=away, to=node.id):
        return SHARED_HOST
    if not _fits(shard, node, _used_bytes_max(view, node)):
        return ABOVE_MARK
    return busy(view, shard, node)


def can_send(view: View, shard: ShardView) -> bool:
    """Whether the shard's leader may send another snapshot."""
    return shard.leader is not None and view.sending[shard.leader] < view.thresholds.sending_max


def keeps_spread(view: View, shard: ShardView, *, away: str, to: str) -> bool:
    """Whether a move leaves the replicas no more crowded in zones and on hosts than they are."""
    others = _others(view, shard, away)
    return _added_crowding(view.nodes[to], others) <= _added_crowding(view.nodes[away], others)


def movable(
    view: View, shards: Iterable[ShardView], *, away: str, to: str, rank: Callable[[ShardView], tuple[int, ...]]
) -> Iterator[ShardView]:
    """Yield the idle shards that could move without worsening the spread: first those that would come closest to a
    preferred set, and then by `rank`.

    It stops at a shard that is being moved. Continuing with that one later is better than taking another off its set.
    """

    @cache  # few sets hold many shards
    def cost(voters: tuple[str, ...]) -> int:
        return -view.preferred(len(voters)).gain(frozenset(voters), away, to)

    def order(shard: ShardView) -> tuple[object, ...]:
        regrouped = view.thresholds.regroup and shard.id != META_SHARD
        return cost(view.placed(shard.id).nodes) if regrouped else 0, shard.id in view.running, rank(shard), shard.id

    crowding: set[tuple[str, ...]] = set()  # the sets whose spread the move would worsen
    for shard in sorted(shards, key=order):
        nodes, plan = view.placed(shard.id).nodes, view.running.get(shard.id)
        placed = shard if plan is None else replace(shard, voters=nodes)
        if nodes in crowding or not keeps_spread(view, placed, away=away, to=to):
            crowding.add(nodes)
        elif plan is None:
            yield shard
        elif plan.kind in (Kind.REPLICAS, Kind.SCATTER) and shard.id != META_SHARD:
            return


def crowding_after(view: View, shard: ShardView, *, away: str | None, to: str) -> Crowding:
    return view.crowding((*(node for node in shard.voters if node != away), to))


def _others(view: View, shard: ShardView, away: str | None) -> list[NodeView]:
    """Return the nodes of the remaining voters. An unknown node has no zone and counts as its own host."""
    return [view.nodes.get(node) or NodeView(id=node, name="") for node in shard.voters if node != away]


def _added_crowding(node: NodeView, others: list[NodeView]) -> Crowding:
    """Count the `others` in the node's zone and on its host, which is the crowding that the node would add.

    This runs repeatedly for every waiting shard, and is about ten times faster than counting all pairs.
    """
    zone = host = 0
    for other in others:
        zone += other.zone == node.zone
        host += other.host == node.host != ""
    return zone, host


def targets(view: View, shard: ShardView, *, away: str | None) -> Iterator[NodeView]:
    """Return the eligible nodes, best spread first and then emptiest. `away`: the replica being replaced.

    Nodes in a zone that already has a replica come last, but are not excluded.
    """
    candidates = [
        node
        for node in view.nodes.values()
        if not busy(view, shard, node) and veto(view, shard, node, away=away) is None
    ]
    shares, others = view.shares(), _others(view, shard, away)

    def rank(node: NodeView) -> tuple[Crowding, float, str]:
        fullness = len(view.replicas[node.id]) / max(shares.get(node.id, 0.0), 1e-9)
        return _added_crowding(node, others), fullness, node.id

    return iter(sorted(candidates, key=rank))


def best_target(view: View, shard: ShardView, *, away: str | None) -> NodeView | None:
    """Return the first of `targets`, or None if there is none or a temporarily busy node would give a better spread.

    Settling for a worse zone now would only make the spread scheduler move the replica again.
    """
    best = next(targets(view, shard, away=away), None)
    if best is None:
        return None
    others = _others(view, shard, away)
    reached = _added_crowding(best, others)
    for node in view.nodes.values():
        better = busy(view, shard, node) and _added_crowding(node, others) < reached
        if better and veto(view, shard, node, away=away) == BUSY:
            return None
    return best


def repair_target(view: View, shard: ShardView, *, away: str | None) -> NodeView | None:
    """Like `best_target`, but a missing replica matters more than `disk_used_max` if no node is below that."""
    if (best := best_target(view, shard, away=away)) is not None:
        return best
    vetoes = {node.id: veto(view, shard, node, away=away) for node in view.nodes.values()}
    if BUSY in vetoes.values():
        return None
    fuller = [node for node in view.nodes.values() if vetoes[node.id] == ABOVE_MARK and not busy(view, shard, node)]
    others = _others(view, shard, away)

    def rank(node: NodeView) -> tuple[Crowding, int, str]:
        return _added_crowding(node, others), node.used_bytes - node.reusable_bytes - node.capacity_bytes, node.id

    return min(fuller, key=rank, default=None)


def blocked_by(view: View, shard: ShardView, *, away: str | None = None) -> str:
    """Explain why no node can receive a replica, as in "n4: it is down; n5: ...". Omits nodes that have one."""
    reasons: Counter[str] = Counter()
    for node in view.nodes.values():
        if node.health != Health.REMOVED and has_a_replica(view, shard, node) is None:
            reasons[f"{node.name}: {veto(view, shard, node, away=away) or 'it is eligible'}"] += 1
    return "; ".join(sorted(reasons)) or "every node has a replica already"
