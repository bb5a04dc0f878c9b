"""Network faults: partitions, latency and packet loss."""

import asyncio
import random
from itertools import permutations

from jepsen.faults.network import (
    FLAP_SECONDS,
    LOSS_RATES,
    Pair,
    both_ways,
    bridge,
    flaps,
    halves,
    isolate,
    one_link,
    one_way,
    ring,
    starting_with,
)
from jepsen.sim.faults.base import Attack, Fault
from jepsen.sim.network import CLIENTS


class Cut(Fault):
    """Cuts the directed links that a subclass chooses."""

    def __init__(self, attack: Attack, rng: random.Random) -> None:
        super().__init__(attack, rng)
        self._cut: list[Pair] = []

    def choose(self, ends: list[str]) -> list[Pair]:
        """Return the links to cut, given the shuffled endpoints of the running nodes."""
        raise NotImplementedError

    async def inject(self) -> object:
        ends = self.cluster.ends()
        return self._begin(self.choose(self.rng.sample(ends, len(ends))) if len(ends) > 1 else [])

    async def inject_on(self, name: str) -> object:
        end = self.cluster.end_of(name)
        return None if end is None else self._begin(self.choose(starting_with(end, self.cluster.ends(), self.rng)))

    def _begin(self, pairs: list[Pair]) -> object:
        self._cut = pairs
        self.cluster.network.cut(self._cut)
        names = {self.cluster.end_of(name): name for name in self.cluster.names} | {CLIENTS: CLIENTS}
        return [f"{names[source]}>{names[target]}" for source, target in self._cut] or None

    async def heal(self) -> None:
        self.stop_repeating()
        cut, self._cut = self._cut, []
        self.cluster.network.heal(cut)


class PartitionOne(Cut):
    name = "partition-one"

    def choose(self, ends: list[str]) -> list[Pair]:
        return isolate(ends)


class PartitionHalves(Cut):
    """Partitions the nodes in two, with the clients on either side or both."""

    name = "partition-halves"

    def choose(self, ends: list[str]) -> list[Pair]:
        minority, majority = halves(ends, at_least=1)
        clients = self.rng.choice(([], minority, majority))
        return both_ways(minority, majority) + both_ways([CLIENTS], clients)


class PartitionLeader(Cut):
    """Isolates a leader, which clients may or may not still reach."""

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
    name = "partition-ring"

    def choose(self, ends: list[str]) -> list[Pair]:
        return ring(ends)


class PartitionOneWay(Cut):
    name = "partition-one-way"

    def choose(self, ends: list[str]) -> list[Pair]:
        return one_way(ends, self.rng)


class PartitionBridge(Cut):
    name = "partition-bridge"

    def choose(self, ends: list[str]) -> list[Pair]:
        return bridge(ends)


class PartitionClients(Cut):
    name = "partition-clients"

    def choose(self, ends: list[str]) -> list[Pair]:
        return both_ways([CLIENTS], ends[: self.rng.randint(1, len(ends))])


class CutLink(Cut):
    name = "cut-link"

    def choose(self, ends: list[str]) -> list[Pair]:
        return one_link(ends, self.rng)


class Flapping(PartitionOne):
    name = "flapping"
    seconds = (0.0, 0.0)

    async def inject(self) -> object:
        details = await super().inject()
        for period in flaps(self.rng):
            await asyncio.sleep(period)
            self.cluster.network.heal(self._cut)
            await asyncio.sleep(period)
            self.cluster.network.cut(self._cut)
        return details

    async def inject_on(self, name: str) -> object:
        if await super().inject_on(name) is None:
            return None
        pairs, seconds = self._cut, self.rng.choice(FLAP_SECONDS)

        async def cycle() -> None:
            await asyncio.sleep(seconds)
            self.cluster.network.heal(self._cut)
            self._cut = []
            await asyncio.sleep(seconds)
            self._begin(pairs)

        self.repeat(cycle)
        return [name, seconds]


class Degraded(Fault):
    """Degrades all links, one node's links, or one direction of one link."""

    async def inject(self) -> object:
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
        return [how, *where, self.degrade(pairs)]

    async def inject_on(self, name: str) -> object:
        end = self.cluster.end_of(name)
        return None if end is None else [name, self.degrade(both_ways([end], self.cluster.ends()))]

    def degrade(self, pairs: list[Pair]) -> float:
        """Degrade the links and return the delay or loss rate."""
        raise NotImplementedError

    async def heal(self) -> None:
        self.cluster.network.raft.clear(self)
        self.release()


class Slow(Degraded):
    name = "slow"

    def degrade(self, pairs: list[Pair]) -> float:
        seconds = self.rng.choice((0.02, 0.1, 0.3))
        self.cluster.network.raft.slow_down(self, pairs, seconds)
        return seconds


class Lossy(Degraded):
    name = "lossy"

    def degrade(self, pairs: list[Pair]) -> float:
        loss = self.rng.choice(LOSS_RATES)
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
    CutLink,
)
