"""Faults of the network: links that carry nothing, or late, or not all of it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from itertools import permutations, product

from jepsen.sim.faults.base import Attack, Fault
from jepsen.sim.latency_model import Pair
from jepsen.sim.network import CLIENTS


class Cut(Fault):
    """Some links carry nothing. Subclasses choose them."""

    def __init__(self, attack: Attack, rng: random.Random) -> None:
        super().__init__(attack, rng)
        self._cut: list[Pair] = []

    def choose(self, ends: list[str]) -> list[Pair]:
        """`ends`: of all that run, shuffled."""
        raise NotImplementedError

    async def strike(self) -> object:
        ends = self.cluster.ends()
        self._cut = self.choose(self.rng.sample(ends, len(ends))) if len(ends) > 1 else []
        self.cluster.network.cut(self._cut)
        names = {self.cluster.end_of(name): name for name in self.cluster.names} | {CLIENTS: CLIENTS}
        return [f"{names[source]}>{names[target]}" for source, target in self._cut] or None

    async def mend(self) -> None:
        cut, self._cut = self._cut, []
        self.cluster.network.mend(cut)


def both_ways(ones: Iterable[str], others: Iterable[str]) -> list[Pair]:
    pairs = [(one, other) for one, other in product(list(ones), list(others)) if one != other]
    return [*pairs, *((other, one) for one, other in pairs)]


class PartitionOne(Cut):
    name = "partition-one"

    def choose(self, ends: list[str]) -> list[Pair]:
        return both_ways(ends[:1], ends[1:])


class PartitionHalves(Cut):
    """The clients are on either side, or on both."""

    name = "partition-halves"

    def choose(self, ends: list[str]) -> list[Pair]:
        middle = (len(ends) - 1) // 2 or 1
        clients = self.rng.choice(([], ends[:middle], ends[middle:]))
        return both_ways(ends[:middle], ends[middle:]) + both_ways([CLIENTS], clients)


class PartitionLeader(Cut):
    """Its clients reach it or do not."""

    name = "partition-leader"

    def choose(self, ends: list[str]) -> list[Pair]:
        leader = self.some_leader()
        end = None if leader is None else self.cluster.end_of(leader)
        if end is None:
            return []
        return both_ways([end], [one for one in ends if one != end]) + (
            both_ways([CLIENTS], [end]) if self.rng.random() < 0.3 else []
        )


class PartitionRing(Cut):
    """Each sees a majority, and no two the same one."""

    name = "partition-ring"

    def choose(self, ends: list[str]) -> list[Pair]:
        count = len(ends)
        if count < 5:
            return both_ways(ends[:1], ends[1:2])
        near = {(place, (place + step) % count) for place in range(count) for step in (-1, 1)}
        return [(ends[i], ends[j]) for i, j in permutations(range(count), 2) if (i, j) not in near]


class PartitionOneWay(Cut):
    """One is not heard, or does not hear."""

    name = "partition-one-way"

    def choose(self, ends: list[str]) -> list[Pair]:
        one, *others = ends
        heard = self.rng.random() < 0.5
        return [(one, other) if heard else (other, one) for other in others]


class PartitionBridge(Cut):
    """Two sides that both see one node."""

    name = "partition-bridge"

    def choose(self, ends: list[str]) -> list[Pair]:
        _, *rest = ends
        middle = len(rest) // 2
        return both_ways(rest[:middle], rest[middle:])


class PartitionClients(Cut):
    name = "partition-clients"

    def choose(self, ends: list[str]) -> list[Pair]:
        return both_ways([CLIENTS], ends[: self.rng.randint(1, len(ends))])


class Flapping(PartitionOne):
    name = "flapping"
    seconds = (0.0, 0.0)

    async def strike(self) -> object:
        said = await super().strike()
        period = self.rng.choice((0.05, 0.3, 1.2))
        for _ in range(self.rng.randint(3, 8)):
            await asyncio.sleep(period)
            self.cluster.network.mend(self._cut)
            await asyncio.sleep(period)
            self.cluster.network.cut(self._cut)
        return said


class Worse(Fault):
    """All links are worse, or those of one node, or one link one way."""

    async def strike(self) -> object:
        ends = self.cluster.ends()
        everybody = [*ends, CLIENTS]
        one = self.rng.choice(ends) if ends else CLIENTS
        how = self.rng.choice(("all", "node", "link", "one-way"))
        others = [end for end in everybody if end != one]
        other = self.rng.choice(others) if others else CLIENTS
        pairs: list[Pair] = {
            "all": [(source, target) for source, target in permutations(everybody, 2)],
            "node": both_ways([one], others),
            "link": both_ways([one], [other]),
            "one-way": [(one, other)],
        }[how]
        names = {self.cluster.end_of(name): name for name in self.cluster.names} | {CLIENTS: CLIENTS}
        where = {"all": [], "node": [names[one]]}.get(how, [names[one], names[other]])
        return [how, *where, self.worsen(pairs)]

    def worsen(self, pairs: list[Pair]) -> float:
        """By how much."""
        raise NotImplementedError

    async def mend(self) -> None:
        self.cluster.network.raft.clear(self)
        self.release()


class Slow(Worse):
    name = "slow"

    def worsen(self, pairs: list[Pair]) -> float:
        seconds = self.rng.choice((0.02, 0.1, 0.3))
        self.cluster.network.raft.slow_down(self, pairs, seconds)
        return seconds


class Lossy(Worse):
    name = "lossy"

    def worsen(self, pairs: list[Pair]) -> float:
        loss = self.rng.choice((0.02, 0.1, 0.3))
        self.cluster.network.raft.make_lossy(self, pairs, loss)
        return loss


FAULTS: tuple[type[Fault], ...] = (
    PartitionOne,
    PartitionHalves,
    PartitionLeader,
    PartitionRing,
    PartitionOneWay,
    PartitionBridge,
    PartitionClients,
    Flapping,
    Slow,
    Lossy,
)
