"""Balances replicas across nodes, first by count and then by bytes.

Invariant: a move brings both nodes closer to their shares and never worsens the spread; a move for bytes keeps the
           counts in bounds. The sum of squared deviations therefore falls with each move, and balancing converges.
Invariant: under load, a busy shard moves only its followers. The load scheduler may have chosen its leader's node.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvstore.base.ids import META_SHARD
from kvstore.base.limits import MIB
from kvstore.server.placement.model.filters import can_send, movable, veto
from kvstore.server.placement.model.moves import replace
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Plan
from kvstore.server.placement.model.view import View

PAIRS_MAX = 40  # node pairs tried per move; bounds a round in which no move is possible
SHARDS_MAX = 200  # shards tried per pair
STEP = 0.99  # counts are integers, so a deviation below one is balanced
SIZE_STEP = 16 * MIB  # sizes nearer to each other than this count as equal
BYTES_MIN = 64 * MIB  # smallest difference worth a move


@dataclass(frozen=True, slots=True)
class Distance:
    """How far a node is above (+) or below (-) its share."""

    node: str
    excess: float
    tolerance: float


def distances(view: View, counts: dict[str, int], *, step: float, factor: float = 1.0) -> dict[str, Distance]:
    """Return each node's deviation from its share. `step`: the minimum tolerance, in the unit of `counts`."""
    shares = view.shares()
    total = sum(counts.values())
    found = {}
    for node, part in shares.items():
        ideal = part * total
        tolerance = max(step, factor * view.thresholds.balance_tolerance * ideal)
        found[node] = Distance(node, counts[node] - ideal, tolerance)
    return found


def replica_distances(view: View) -> dict[str, Distance]:
    return distances(view, {node: len(view.replicas[node]) for node in view.shares()}, step=STEP)


def byte_distances(view: View) -> dict[str, Distance]:
    """Uses twice the tolerance of counts, because sizes fluctuate."""
    counts = {node: view.data_bytes[node] for node in view.shares()}
    return distances(view, counts, step=float(BYTES_MIN), factor=2.0)


def in_bounds(numbers: dict[str, Distance], *, away: str, to: str, slack: float = 0.0) -> bool:
    """Whether moving one replica keeps both nodes' counts within their bounds plus `slack`."""
    source, target = numbers[away], numbers[to]
    return source.excess - 1 >= -source.tolerance - slack and target.excess + 1 <= target.tolerance + slack


def balance_replicas(view: View) -> Iterator[Plan]:
    """Balance counts, preferring shards whose size also improves the byte balance."""
    while view.has_room():
        numbers, sizes = replica_distances(view), byte_distances(view)
        plan = None
        for source, target in _pairs(view, numbers, gap=1.0):
            moves = max(1.0, (source.excess - target.excess) / 2)
            best = max(0.0, (sizes[source.node].excess - sizes[target.node].excess) / 2 / moves)
            reason = f"replica count relative to target: {view.name(source.node)} {source.excess:+.0f}, "
            reason += f"{view.name(target.node)} {target.excess:+.0f}"
            plan = _move(view, source.node, target.node, best_bytes=best, reason=reason)
            if plan is not None:
                break
        if plan is None:
            return
        yield plan


def balance_bytes(view: View) -> Iterator[Plan]:
    while view.has_room():
        numbers = replica_distances(view)
        sizes = byte_distances(view)
        plan = None
        for source, target in _pairs(view, sizes, gap=float(BYTES_MIN)):
            if not in_bounds(numbers, away=source.node, to=target.node):
                continue
            gap = source.excess - target.excess
            reason = f"data size relative to target: {view.name(source.node)} {source.excess / MIB:+.0f} MiB, "
            reason += f"{view.name(target.node)} {target.excess / MIB:+.0f} MiB"
            plan = _move(
                view,
                source.node,
                target.node,
                best_bytes=gap / 2,
                bytes_min=min(gap / 16, SIZE_STEP),
                bytes_max=gap,
                reason=reason,
            )
            if plan is not None:
                break
        if plan is None:
            return
        yield plan


def _pairs(view: View, found: dict[str, Distance], *, gap: float) -> Iterator[tuple[Distance, Distance]]:
    """Yield (fuller, emptier) nodes in service that differ by more than `gap`, with at least one out of bounds."""
    candidates = [one for one in found.values() if view.in_service(one.node)]
    ranked = sorted(candidates, key=lambda one: (-one.excess, one.node))
    tried = 0
    for source in ranked:
        for target in reversed(ranked):
            outside = source.excess > source.tolerance or target.excess < -target.tolerance
            if not outside or source.excess - target.excess <= gap + 1e-6:
                break
            yield source, target
            tried += 1
            if tried == PAIRS_MAX:
                return


def _move(
    view: View,
    away: str,
    to: str,
    *,
    best_bytes: float,
    reason: str,
    bytes_min: float = 0.0,
    bytes_max: float = float("inf"),
) -> Plan | None:
    """Move one replica from `away` to `to`, preferring few replica sets, a size near `best_bytes`, and a follower."""
    if view.receiving[to] >= view.thresholds.receiving_max:
        return None
    there, is_loaded = view.replicas[to], view.is_loaded()

    def rank(shard: ShardView) -> tuple[int, bool]:
        return int(abs(shard.data_bytes - best_bytes) / SIZE_STEP), shard.leader == away

    candidates = [
        known
        for shard in view.replicas[away]
        if shard not in there and bytes_min <= (known := view.shards[shard]).data_bytes < bytes_max
    ]
    if is_loaded:
        candidates = [one for one in candidates if not (one.load and one.leader == away and len(one.voters) > 1)]
    tried = 0
    for shard in movable(view, candidates, away=away, to=to, rank=rank):
        if not view.may_balance(shard.id) or not can_send(view, shard):
            continue
        if shard.id == META_SHARD and shard.leader == away:
            continue  # moving the meta leader would discard the driver's view
        if veto(view, shard, view.nodes[to]) is None:
            return replace(view, shard, away=away, to=to, kind=Kind.REPLICAS, reason=reason)
        tried += 1
        if tried == SHARDS_MAX:
            return None
    return None
