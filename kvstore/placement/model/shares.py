"""Computes each node's target share of the replicas: proportional to capacity, within the limits of zone spreading.

With three zones and three replicas, each zone holds one replica of every shard, however many nodes it has. A target
that ignored this would be unreachable, and balancing would never converge.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

Crowding = tuple[int, int]
"""Pairs of a shard's replicas in one zone, pairs on one host; compared in this order."""

WEIGHT_MIN, WEIGHT_MAX = 0.5, 2.0
"""Bounds on capacity weights: a much larger disk does not imply a much faster CPU."""
ROUNDS = 64


def least_crowding(places: Sequence[tuple[str, str]], count: int) -> Crowding:
    """Return the minimum crowding of `count` replicas on distinct nodes with these (zone, host) labels.

    Greedy: each replica goes to the least used zone, and within it to the least used host.
    """
    nodes = Counter(places)
    zones: Counter[str] = Counter()
    hosts: Counter[tuple[str, str]] = Counter()
    for _ in range(count):
        free = [place for place, number in nodes.items() if number > hosts[place]]
        if not free:
            break
        place = min(free, key=lambda one: (zones[one[0]], hosts[one], one))
        zones[place[0]] += 1
        hosts[place] += 1
    return pairs(zones.values()), pairs(hosts.values())


def node_shares(capacities: Mapping[str, int], zones: Mapping[str, str], sizes: Mapping[int, int]) -> dict[str, float]:
    """Return each node's target fraction of all replicas. The fractions sum to 1.

    `capacities`: bytes by node id, 0 if unknown. `zones`: by node id. `sizes`: shard count by replication factor.
    """
    if not capacities:
        return {}
    weights = _weights(capacities)
    by_zone: dict[str, list[str]] = {}
    for node in capacities:
        by_zone.setdefault(zones[node], []).append(node)
    replicas: Counter[str] = Counter()  # by zone
    for count, shards in sizes.items():
        if count > 0 and shards > 0:
            for zone, part in _zone_parts(by_zone, weights, count).items():
                replicas[zone] += part * shards  # type: ignore[assignment]
    total = sum(replicas.values()) or 1
    shares: dict[str, float] = {}
    for zone, nodes in by_zone.items():
        weight = sum(weights[node] for node in nodes)
        part = replicas[zone] / total if replicas else 1 / len(by_zone)
        shares.update({node: part * weights[node] / weight for node in nodes})
    return shares


def _weights(capacities: Mapping[str, int]) -> dict[str, float]:
    known = [size for size in capacities.values() if size > 0]
    mean = sum(known) / len(known) if known else 1.0
    return {
        node: min(max(size / mean, WEIGHT_MIN), WEIGHT_MAX) if size > 0 else 1.0 for node, size in capacities.items()
    }


def _zone_parts(by_zone: Mapping[str, Sequence[str]], weights: Mapping[str, float], count: int) -> dict[str, float]:
    """Return each zone's average share of `count` replicas: proportional to weight, clamped to an even spread.
    Bisection finds the scale at which the clamped shares sum to `count`."""
    even, spare = divmod(count, len(by_zone))
    low = {zone: float(min(even, len(nodes))) for zone, nodes in by_zone.items()}
    high = {zone: float(min(even + (spare > 0), len(nodes))) for zone, nodes in by_zone.items()}
    if sum(high.values()) < count:  # zones with too few nodes: the others take what is left
        high = {zone: float(len(nodes)) for zone, nodes in by_zone.items()}
    weight = {zone: sum(weights[node] for node in nodes) for zone, nodes in by_zone.items()}
    wanted = min(float(count), sum(high.values()))
    below, above = 0.0, count / min(weight.values()) + 1.0
    for _ in range(ROUNDS):
        middle = (below + above) / 2
        if sum(min(max(middle * weight[zone], low[zone]), high[zone]) for zone in by_zone) < wanted:
            below = middle
        else:
            above = middle
    return {zone: min(max(above * weight[zone], low[zone]), high[zone]) for zone in by_zone}


def pairs(counts: Iterable[int]) -> int:
    return sum(count * (count - 1) // 2 for count in counts)
