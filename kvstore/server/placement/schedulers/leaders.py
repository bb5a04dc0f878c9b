"""Balances leader counts, which spreads the work and limits the elections caused by one node's failure.

Invariant: a transfer, or a pair of them through a third node, brings both ends closer to the mean.
Invariant: the meta leader is never moved, because the driver would have to rebuild its view.
"""

from collections.abc import Iterator
from itertools import islice

from kvstore.base.ids import META_SHARD
from kvstore.server.placement.model.moves import transfer
from kvstore.server.placement.model.operators import Kind, Plan
from kvstore.server.placement.model.view import View

STEP = 0.99
STEP_UNDER_LOAD = 1.5  # leaves room to separate hot shards even if each node leads only a few
PAIRS_MAX = 100
DETOURS_MAX = 4  # pairs for which every third node is tried


def leader_counts(view: View) -> dict[str, float]:
    """The shards led by each node that may lead. The meta group serves no client, so it only breaks ties."""
    return {node: len(view.leaders[node]) - 0.5 * (META_SHARD in view.leaders[node]) for node in view.leading()}


def leader_bounds(view: View) -> tuple[float, float]:
    """Return the (minimum, maximum) leader count for a node in service."""
    nodes = view.leading()
    if not nodes:
        return 0.0, 0.0
    mean = sum(map(int, leader_counts(view).values())) / len(nodes)
    tolerance = max(STEP, view.thresholds.balance_tolerance * mean)
    if max(view.load[node] for node in nodes) >= view.thresholds.load_ignored:
        tolerance = max(STEP_UNDER_LOAD, 2 * view.thresholds.balance_tolerance * mean)
    return mean - tolerance, mean + tolerance


def balance_leaders(view: View) -> Iterator[Plan]:
    while view.has_room() and view.transfers < view.thresholds.transfers_max:
        plans = _next(view)
        if not plans:
            return
        yield from plans


def _next(view: View) -> list[Plan]:
    counts = leader_counts(view)
    peers = (pair for pair in _uneven(view, counts) if view.is_followed_by(*pair[:2]))
    for source, target, reason in islice(peers, PAIRS_MAX):
        if plan := _transfer(view, source, target, reason):
            return [plan]
    if not view.has_room_for_two_transfers():
        return []
    for source, target, reason in islice(_uneven(view, counts), DETOURS_MAX):
        for between in sorted(counts.keys() - {source, target}):
            if not view.is_followed_by(source, between):
                continue
            onward = _transfer(view, between, target, reason)
            if onward and (first := _transfer(view, source, between, reason)):
                return [onward, first]
    return []


def _uneven(view: View, counts: dict[str, float]) -> Iterator[tuple[str, str, str]]:
    """Yield (source, target, reason), the most uneven first."""
    least, most = leader_bounds(view)
    ranked = sorted(counts, key=lambda node: (-counts[node], node))
    for source in ranked:
        for target in reversed(ranked):
            outside = counts[source] > most or counts[target] < least
            if not outside or counts[source] - counts[target] <= 1:
                break
            more, fewer = len(view.leaders[source]), len(view.leaders[target])
            yield source, target, f"{view.name(source)} leads {more} shards, {view.name(target)} leads {fewer}"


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
