"""Partition shapes and network fault parameters, shared by both injectors.

A shape takes nodes that the caller has shuffled and returns the directed links to cut.
"""

import random
from collections.abc import Iterable, Sequence
from itertools import permutations, product

Pair = tuple[str, str]
"""A directed link: (source, target)."""
LOSS_RATES = (0.02, 0.1, 0.3)
FLAP_SECONDS = (0.3, 1.2, 3.0, 8.0)
"""How long a node that flaps permanently stays in each state."""


def both_ways(left: Iterable[str], right: Iterable[str]) -> list[Pair]:
    """Return all links between two sets of nodes, in both directions."""
    pairs = [(source, target) for source, target in product(left, right) if source != target]
    return [*pairs, *((target, source) for source, target in pairs)]


def isolate(nodes: Sequence[str]) -> list[Pair]:
    """Separate the first node from the rest."""
    return both_ways(nodes[:1], nodes[1:])


def halves(nodes: Sequence[str], *, at_least: int = 0) -> tuple[Sequence[str], Sequence[str]]:
    """Divide the nodes into the largest minority (or `at_least` nodes) and the rest."""
    middle = max((len(nodes) - 1) // 2, at_least)
    return nodes[:middle], nodes[middle:]


def ring(nodes: Sequence[str]) -> list[Pair]:
    """Leave each node its two neighbours, so that each of five sees a different majority. With fewer, cut one link."""
    count = len(nodes)
    if count < 5:
        return both_ways(nodes[:1], nodes[1:2])
    return [(nodes[i], nodes[j]) for i, j in permutations(range(count), 2) if (i - j) % count not in (1, count - 1)]


def bridge(nodes: Sequence[str]) -> list[Pair]:
    """Separate two groups that both still reach the first node."""
    rest = nodes[1:]
    middle = len(rest) // 2
    return both_ways(rest[:middle], rest[middle:])


def one_way(nodes: Sequence[str], rng: random.Random) -> list[Pair]:
    """Cut either the outgoing or the incoming links of the first node."""
    first, *rest = nodes
    outgoing = rng.random() < 0.5
    return [(first, other) if outgoing else (other, first) for other in rest]


def one_link(nodes: Sequence[str], rng: random.Random) -> list[Pair]:
    """Cut the link between the first two nodes, in half of the cases in one direction only."""
    pairs = both_ways(nodes[:1], nodes[1:2])
    return pairs if rng.random() < 0.5 else rng.sample(pairs, len(pairs) // 2)


def starting_with(first: str, nodes: Iterable[str], rng: random.Random) -> list[str]:
    """Shuffle the nodes so that a shape hits `first`."""
    rest = [one for one in nodes if one != first]
    return [first, *rng.sample(rest, len(rest))]


def flaps(rng: random.Random) -> list[float]:
    """Return, for each cycle of a flapping link, the seconds that it spends in each state."""
    return [rng.choice((0.05, 0.3, 1.2))] * rng.randint(3, 8)
