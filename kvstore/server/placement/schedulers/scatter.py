"""Spreads the replicas and leaders of selected shards over all nodes, on request.

Shards split from one parent stay on its nodes as long as the cluster-wide counts are balanced, so those nodes serve all
of their load. This scheduler balances each requested set of shards (a `group`) on its own.

Invariant: a move brings both nodes closer to their share of the set and never worsens the spread, so it converges.
Invariant: the meta group is never scattered.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

from kvstore.base.ids import META_SHARD
from kvstore.server.placement.model.filters import can_send, movable, veto
from kvstore.server.placement.model.moves import replace, transfer
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Plan
from kvstore.server.placement.model.safety import danger
from kvstore.server.placement.model.view import View

PAIRS_MAX = 40  # node pairs tried per move; with SHARDS_MAX per pair, this bounds a round's work
SHARDS_MAX = 200

Held = dict[str, dict[int, None]]
"""Shards by node; a dict keeps the order deterministic."""


def scatter(view: View) -> Iterator[Plan]:
    for group in list(view.scattering):
        known = [shard for shard in group if shard in view.shards and shard != META_SHARD]
        yield from _replicas(view, known)
        yield from _leaders(view, known)


def _replicas(view: View, group: Sequence[int]) -> Iterator[Plan]:
    held = _held(view, ((shard, node) for shard in group for node in view.placed(shard).nodes))
    while view.has_room():
        plan = _next_move(view, held, len(group))
        if plan is None:
            return
        yield plan
        to, away = plan.receivers[0], plan.steps[-1].other or plan.steps[-1].node
        del held[away][plan.shard]
        held[to][plan.shard] = None


def _next_move(view: View, held: Held, size: int) -> Plan | None:
    total = sum(map(len, held.values()))
    shares = view.shares().items()
    excess = {node: len(held[node]) - part * total for node, part in shares if view.in_service(node)}
    for source, target in _pairs(excess, gap=1.0):
        if view.receiving[target] >= view.thresholds.receiving_max:
            continue
        candidates = [view.shards[shard] for shard in held[source] if shard not in held[target]]
        ranked = movable(view, candidates, away=source, to=target, rank=partial(_is_led_by, source))
        for shard in islice(ranked, SHARDS_MAX):
            counts = f"{len(held[source])} and {len(held[target])} of {size} shards"
            reason = f"scatter: {view.name(source)} and {view.name(target)} have {counts}"
            plan = _move(view, shard, source, target, reason)
            if plan is not None:
                return plan
    return None


def _is_led_by(node: str, shard: ShardView) -> tuple[bool]:
    return (shard.leader == node,)


def _move(view: View, shard: ShardView, away: str, to: str, reason: str) -> Plan | None:
    if not view.is_stable(shard.id) or away not in shard.voters or not can_send(view, shard):
        return None
    if veto(view, shard, view.nodes[to]) is not None:
        return None
    plan = replace(view, shard, away=away, to=to, kind=Kind.SCATTER, reason=reason)
    return plan if danger(view, shard, plan) is None else None


def _leaders(view: View, group: Sequence[int]) -> Iterator[Plan]:
    candidates = set(view.leading())
    led = _held(
        view, ((shard, leader) for shard in group if (leader := view.placed(shard).leader) is not None), candidates
    )
    while view.has_room() and view.transfers < view.thresholds.transfers_max:
        plan = _next_transfer(view, led, len(group))
        if plan is None:
            return
        yield plan
        del led[view.shards[plan.shard].leader or ""][plan.shard]
        led[plan.steps[0].node][plan.shard] = None


def _next_transfer(view: View, led: Held, size: int) -> Plan | None:
    for source, target in _pairs({node: float(len(shards)) for node, shards in led.items()}, gap=1.0):
        for shard in [view.shards[one] for one in list(led[source])[:SHARDS_MAX]]:
            if view.is_stable(shard.id) and shard.leader == source and target in shard.voters:
                counts = f"{len(led[source])} and {len(led[target])} of {size} shards"
                reason = f"scatter: {view.name(source)} and {view.name(target)} lead {counts}"
                return transfer(view, shard, to=target, kind=Kind.SCATTER, reason=reason)
    return None


def _held(view: View, places: Iterable[tuple[int, str]], candidates: set[str] | None = None) -> Held:
    """Group the shards by node, for nodes that have a share and, if given, are in `candidates`."""
    held: Held = {node: {} for node in view.shares() if candidates is None or node in candidates}
    for shard, node in places:
        if node in held:
            held[node][shard] = None
    return held


def _pairs(numbers: Mapping[str, float], *, gap: float) -> Iterator[tuple[str, str]]:
    """Nodes that are more than `gap` apart, from the fullest to the emptiest."""
    ranked = sorted(numbers, key=lambda node: (-numbers[node], node))
    tried = 0
    for source in ranked:
        for target in reversed(ranked):
            if numbers[source] - numbers[target] <= gap + 1e-6:
                break
            yield source, target
            tried += 1
            if tried == PAIRS_MAX:
                return
