"""Draws the faults that stay on a minority while the rest must serve (workloads/progress.py).

Invariant: a permanent fault touches only its node and that node's links, so the other nodes stay healthy and connected.
"""

import random
from collections.abc import Sequence
from typing import NamedTuple

FAULTS_MAX = 4
GAP_SECONDS_MAX = 2.0
SICK_MAX = 2
"""Fewer than a shard's replicas, so that the healthy nodes know every shard."""
CLOCK_OFFSETS_SECONDS = (-8 * 3_600, -600, 600, 8 * 3_600)


class Permanent(NamedTuple):
    fault: str
    at: float  # seconds into the phase
    share: float  # selects its node among the minority, 0 to 1

    def node(self, minority: Sequence[str]) -> str:
        return minority[int(self.share * len(minority))]


def draw(rng: random.Random, names: Sequence[str]) -> list[Permanent]:
    """Return some of these faults, in time order."""
    drawn, at = [], 0.0
    for _ in range(rng.randint(1, FAULTS_MAX) if names else 0):
        at += rng.uniform(0.0, GAP_SECONDS_MAX)
        drawn.append(Permanent(rng.choice(names), round(at, 2), rng.randrange(100) / 100))
    return drawn


def minority(rng: random.Random, nodes: Sequence[str], leaders: Sequence[str]) -> list[str]:
    """Return the nodes that may get faults. They usually include a leader, whose faults do the most harm."""
    order = rng.sample(nodes, len(nodes))
    if leaders and rng.random() < 0.8:
        order.sort(key=rng.choice(leaders).__ne__)
    return order[: min(SICK_MAX, (len(nodes) - 1) // 2)]
