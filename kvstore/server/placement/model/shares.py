"""Computes each node's target share of the replicas: proportional to capacity, within the limits of spreading.

With three zones and three replicas, each zone holds one replica of every shard, however many nodes it has. A target
that ignored this would be unreachable, and balancing would never converge. The same holds for hosts within a zone.
"""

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


def node_shares(
    capacities: Mapping[str, int],
    zones: Mapping[str, str],
    sizes: Mapping[int, int],
    hosts: Mapping[str, str] | None = None,
) -> dict[str, float]:
    """Return each node's target fraction of all replicas. The fractions sum to 1.

    `capacities`: bytes by node id, 0 if unknown. `zones`, `hosts`: by node id. `sizes`: shard count by replication
    factor.
    """
    if not capacities:
        return {}
    weights = _weights(capacities)
    by_zone = _grouped(capacities, zones)
    replicas = dict.fromkeys(capacities, 0.0)
    present = {count: shards for count, shards in sizes.items() if count > 0 and shards > 0}
    for count, shards in (present or {len(by_zone): 1}).items():
        for zone, part in _domain_parts(by_zone, weights, count).items():
            for node, own in _node_parts(by_zone[zone], hosts or {}, weights, part).items():
                replicas[node] += own * shards
    total = sum(replicas.values())
    return {node: own / total for node, own in replicas.items()}


def node_parts(
    capacities: Mapping[str, int], zones: Mapping[str, str], hosts: Mapping[str, str], count: int
) -> dict[str, float]:
    """Return the fraction of the shards with `count` replicas that each node should hold. None exceeds 1."""
    weights = _weights(capacities)
    groups: list[tuple[list[str], float]] = [(list(capacities), count)] if capacities else []
    for labels in (zones, hosts, {}):
        divided = [(_grouped(nodes, labels), part) for nodes, part in groups]
        groups = [(by[name], own) for by, part in divided for name, own in _domain_parts(by, weights, part).items()]
    return {node: part for (node,), part in groups}


def _grouped(nodes: Iterable[str], labels: Mapping[str, str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for node in nodes:
        groups.setdefault(labels.get(node, node), []).append(node)
    return groups


def _node_parts(
    nodes: Sequence[str], hosts: Mapping[str, str], weights: Mapping[str, float], count: float
) -> dict[str, float]:
    """Divide a zone's `count` replicas of an average shard among its hosts, and then among their nodes."""
    by_host = _grouped(nodes, hosts)
    groups = [(nodes, count)]
    if len(by_host) < len(nodes):
        groups = [(by_host[host], part) for host, part in _domain_parts(by_host, weights, count).items()]
    parts: dict[str, float] = {}
    for members, part in groups:
        weight = sum(weights[node] for node in members)
        parts |= {node: part * weights[node] / weight for node in members}
    return parts


def _weights(capacities: Mapping[str, int]) -> dict[str, float]:
    known = [size for size in capacities.values() if size > 0]
    mean = sum(known) / len(known) if known else 1.0
    return {
        node: min(max(size / mean, WEIGHT_MIN), WEIGHT_MAX) if size > 0 else 1.0 for node, size in capacities.items()
    }


def _domain_parts(domains: Mapping[str, Sequence[str]], weights: Mapping[str, float], count: float) -> dict[str, float]:
    """Return each zone's or host's share of `count` replicas: proportional to weight, clamped to an even spread.
    Bisection finds the scale at which the clamped shares sum to `count`."""
    even, spare = divmod(count, len(domains))
    low = {name: float(min(even, len(nodes))) for name, nodes in domains.items()}
    high = {name: float(min(even + (spare > 0), len(nodes))) for name, nodes in domains.items()}
    if sum(high.values()) < count:  # domains with too few nodes: the others take what is left
        high = {name: float(len(nodes)) for name, nodes in domains.items()}
    weight = {name: sum(weights[node] for node in nodes) for name, nodes in domains.items()}
    wanted = min(float(count), sum(high.values()))
    below, above = 0.0, count / min(weight.values()) + 1.0
    for _ in range(ROUNDS):
        middle = (below + above) / 2
        if sum(min(max(middle * weight[name], low[name]), high[name]) for name in domains) < wanted:
            below = middle
        else:
            above = middle
    return {name: min(max(above * weight[name], low[name]), high[name]) for name in domains}


def pairs(counts: Iterable[int]) -> int:
    return sum(count * (count - 1) // 2 for count in counts)
