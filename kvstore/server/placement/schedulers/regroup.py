"""Gradually moves shards onto the preferred replica sets (model/replica_sets.py).

A single move often puts a node's replica count out of bounds. Two shards then exchange a replica.

Invariant: each move or exchange lowers the total distance of the shards from the preferred sets, so it converges.
Invariant: it gives no other scheduler a reason to move: counts and bytes stay in bounds, the spread is kept, and while
           load is being balanced, no shard with any load loses its leader.
Invariant: it begins only between nodes that copy nothing else, and never while a shard waits for its repair to begin.
"""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from kvstore.server.placement.model.filters import keeps_spread, veto
from kvstore.server.placement.model.moves import replace
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Plan
from kvstore.server.placement.model.replica_sets import Nodes
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.replicas import byte_distances, in_bounds, replica_distances

OPERATORS_DIVISOR = 4  # it fills at most this fraction of `operators_max`
# These bound a round in which no move is possible. Later rounds begin at other shards.
STRAYS_MAX = 24
PARTNERS_MAX = 64
SHARDS_PER_SET_MAX = 8


class _Move(NamedTuple):
    shard: ShardView
    away: str
    to: str


def regroup(view: View) -> Iterator[Plan]:
    if not view.thresholds.regroup or view.unhealthy.keys() - view.running.keys():
        return
    search = _Search(view)
    operators_max = min(view.thresholds.operators_max, max(2, view.thresholds.operators_max // OPERATORS_DIVISOR))
    strays = (nodes for nodes in _rotated(view, list(view.sets)) if nodes not in view.preferred(len(nodes)).sets)
    candidates = (shard for nodes in strays for shard in search.shards_on(nodes))
    for stray in islice(candidates, STRAYS_MAX):
        if len(view.running) + 2 > operators_max:
            return
        for shard, away, to in search.best_for(stray):
            nodes = ", ".join(sorted(map(view.name, stray.voters)))
            reason = f"shard {stray.id} is on {nodes}, which is not a preferred set"
            yield replace(view, shard, away=away, to=to, kind=Kind.REGROUP, reason=reason)


class _Search:
    def __init__(self, view: View) -> None:
        self._view = view
        self._is_loaded = view.is_loaded()

    def shards_on(self, nodes: Nodes) -> list[ShardView]:
        view = self._view
        shards = _rotated(view, list(view.sets.get(nodes, ())))[:SHARDS_PER_SET_MAX]
        return [view.shards[shard] for shard in shards if view.may_balance(shard)]

    def best_for(self, shard: ShardView) -> list[_Move]:
        """The one or two moves that gain most by bringing the shard closer to a preferred set, or none."""
        view = self._view
        moves = [move for move in self._approaches(shard) if self._is_allowed(move)]
        if not moves:
            return []
        counts, sizes = replica_distances(view), byte_distances(view)

        def keeps_bytes(move: _Move, size: int) -> bool:
            changes = (sizes[move.away], -size), (sizes[move.to], size)
            return all(abs(one.excess + change) <= max(one.tolerance, abs(one.excess)) for one, change in changes)

        exchanges: list[list[_Move]] = []
        for move in moves:
            if in_bounds(counts, away=move.away, to=move.to) and keeps_bytes(move, shard.data_bytes):
                return [move]
            backs = self._returns(move)
            exchanges += [[move, one] for one in backs if keeps_bytes(move, shard.data_bytes - one.shard.data_bytes)]
        # Within a keyspace, an exchange keeps what a scatter has achieved.
        return max(exchanges, key=lambda two: (self._gain(two[1]), two[1].shard.keyspace == shard.keyspace), default=[])

    def _approaches(self, shard: ShardView) -> list[_Move]:
        nodes, kept = frozenset(shard.voters), self._kept(shard)
        preferred = self._view.preferred(len(nodes))
        distance = preferred.distance(nodes, kept)
        nearest = [one for one in preferred.near(nodes, kept) if len(nodes - one) == distance]
        pairs = {(away, to) for one in nearest for away in nodes - one for to in one - nodes}
        return [_Move(shard, *pair) for pair in sorted(pairs)]

    def _returns(self, move: _Move) -> Iterator[_Move]:
        """Moves in the opposite direction that take their shard no further from a preferred set."""
        sets = [nodes for nodes in self._view.sets if move.to in nodes and move.away not in nodes]
        candidates = (shard for nodes in _rotated(self._view, sets) for shard in self.shards_on(nodes))
        for shard in islice(candidates, PARTNERS_MAX):
            back = _Move(shard, move.to, move.away)
            shares_sender = shard.leader == move.shard.leader and self._view.thresholds.sending_max < 2
            if self._gain(back) >= 0 and not shares_sender and self._is_allowed(back):
                yield back

    def _gain(self, move: _Move) -> int:
        shard, away, to = move
        return self._view.preferred(len(shard.voters)).gain(frozenset(shard.voters), away, to, self._kept(shard))

    def _kept(self, shard: ShardView) -> str | None:
        return shard.leader if self._is_loaded and shard.load else None

    def _is_allowed(self, move: _Move) -> bool:
        view, (shard, away, to) = self._view, move
        if view.receiving[to] or view.sending[shard.leader or ""] or shard.id in view.running:
            return False
        if away == self._kept(shard) or not view.is_fit(to):
            return False
        return keeps_spread(view, shard, away=away, to=to) and veto(view, shard, view.nodes[to], away=away) is None


def _rotated[T](view: View, items: list[T]) -> list[T]:
    """Begin at another item each second."""
    first = int(view.now) * 7_919 % len(items) if items else 0
    return items[first:] + items[:first]
