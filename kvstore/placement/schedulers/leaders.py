"""Balances leader counts, which spreads the work and limits the elections caused by one node's failure.

Invariant: a transfer brings both nodes closer to the mean.
Invariant: the meta leader is never moved, because the driver would have to rebuild its view.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.base.ids import META_SHARD
from kvstore.placement.model.moves import transfer
from kvstore.placement.model.operators import Kind, Plan
from kvstore.placement.model.view import View

STEP = 0.99
STEP_UNDER_LOAD = 1.5  # leaves room to separate hot shards even if each node leads only a few
PAIRS_MAX = 100


def leader_bounds(view: View) -> tuple[float, float]:
    """Return the (minimum, maximum) leader count for a node in service."""
    nodes = view.leading()
    if not nodes:
        return 0.0, 0.0
    mean = sum(len(view.leaders[node]) for node in nodes) / len(nodes)
    tolerance = max(STEP, view.thresholds.balance_tolerance * mean)
    if max(view.load[node] for node in nodes) >= view.thresholds.load_ignored:
        tolerance = max(STEP_UNDER_LOAD, 2 * view.thresholds.balance_tolerance * mean)
    return mean - tolerance, mean + tolerance


def balance_leaders(view: View) -> Iterator[Plan]:
    while view.has_room() and view.transfers < view.thresholds.transfers_max:
        plan = _next(view)
        if plan is None:
            return
        yield plan


def _next(view: View) -> Plan | None:
    least, most = leader_bounds(view)
    counts = {node: len(view.leaders[node]) for node in view.leading()}
    ranked = sorted(counts, key=lambda node: (-counts[node], node))
    tried = 0
    for source in ranked:
        for target in reversed(ranked):
            outside = counts[source] > most or counts[target] < least
            if not outside or counts[source] - counts[target] < 2:
                break
            reason = f"{view.name(source)} leads {counts[source]} shards, {view.name(target)} leads {counts[target]}"
            plan = _transfer(view, source, target, reason)
            tried += 1
            if plan is not None or tried == PAIRS_MAX:
                return plan
    return None


def _transfer(view: View, source: str, target: str, reason: str) -> Plan | None:
    """The busiest shard that does not leave the target busier than the source; else the least busy one."""
    gap = view.load[source] - view.load[target]
    held = view.replicas[target]
    candidates = [view.shards[shard] for shard in view.leaders[source] if shard in held and view.may_balance(shard)]
    candidates = [
        shard for shard in candidates if target in shard.voters and shard.leader == source and shard.id != META_SHARD
    ]
    if not candidates:
        return None
    fitting = [shard for shard in candidates if shard.load <= gap / 2]
    if fitting:
        shard = max(fitting, key=lambda one: (one.load, -one.id))
    else:
        shard = min(candidates, key=lambda one: (one.load, one.id))
    return transfer(view, shard, to=target, kind=Kind.LEADERS, reason=reason)
