"""Network faults: partitions, latency and packet loss."""

import asyncio
from collections.abc import Iterable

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
from jepsen.real.links import CLIENT, Link
from jepsen.real.nemeses.base import Attack, Nemesis

DELAYS_SECONDS = (0.01, 0.05, 0.2)


class Cut(Nemesis):
    """Cuts the directed links that a subclass chooses."""

    seconds = (1.0, 8.0)

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._cut: list[Pair] = []
        self._first: str | None = None  # the node that `shuffled` puts first

    async def choose(self) -> Iterable[Pair]:
        raise NotImplementedError

    async def inject(self) -> object:
        self._cut = list(await self.choose())
        await self._set(True)
        return [f"{source}>{target}" for source, target in self._cut] or None

    async def inject_on(self, name: str) -> object:
        self._first = name
        return await Cut.inject(self)

    async def heal(self) -> None:
        await self._set(False)
        self._cut = []

    async def _set(self, cut: bool) -> None:
        for source, target in self._cut:
            link = self.cluster.network.link(source, target)
            link.cut_by = link.cut_by | {self} if cut else link.cut_by - {self}
        await self.cluster.network.changed()

    def shuffled(self) -> list[str]:
        if self._first is not None:
            return starting_with(self._first, self.cluster.names, self.rng)
        return self.rng.sample(self.cluster.names, len(self.cluster.names))


class PartitionOne(Cut):
    name = "partition-one"

    async def choose(self) -> Iterable[Pair]:
        return isolate(self.shuffled())


class PartitionLeader(Cut):
    name = "partition-leader"

    async def choose(self) -> Iterable[Pair]:
        shard = await self.attack.user_shard()
        leader = await self.cluster.leader(shard) if shard is not None else None
        return both_ways([leader], self.cluster.names) if leader is not None else []


class PartitionHalves(Cut):
    name = "partition-halves"

    async def choose(self) -> Iterable[Pair]:
        return both_ways(*halves(self.shuffled()))


class PartitionRing(Cut):
    name = "partition-ring"

    async def choose(self) -> Iterable[Pair]:
        return ring(self.shuffled())


class PartitionOneWay(Cut):
    name = "partition-one-way"

    async def choose(self) -> Iterable[Pair]:
        return one_way(self.shuffled(), self.rng)


class PartitionBridge(Cut):
    name = "partition-bridge"

    async def choose(self) -> Iterable[Pair]:
        return bridge(self.shuffled())


class PartitionClients(Cut):
    """Separates the clients from a shard's leader."""

    name = "partition-clients"

    async def choose(self) -> Iterable[Pair]:
        shard = await self.attack.user_shard()
        leader = await self.cluster.leader(shard) if shard is not None else None
        return [(CLIENT, leader), (leader, CLIENT)] if leader is not None else []


class CutLink(Cut):
    name = "cut-link"

    async def choose(self) -> Iterable[Pair]:
        return one_link(self.shuffled(), self.rng)


class Flapping(Cut):
    name = "flapping"
    seconds = (0.0, 0.0)
    _flapping: asyncio.Task[None] | None = None

    async def choose(self) -> Iterable[Pair]:
        return isolate(self.shuffled())

    async def inject(self) -> object:
        details = await super().inject()
        for period in flaps(self.rng):
            await self._flap(period)
        return details

    async def inject_on(self, name: str) -> object:
        await super().inject_on(name)
        period = self.rng.choice(FLAP_SECONDS)

        async def flap() -> None:
            while True:
                await self._flap(period)

        self._flapping = asyncio.create_task(flap())
        return [name, period]

    async def _flap(self, period: float) -> None:
        await self._set(True)
        await asyncio.sleep(period)
        await self._set(False)
        await asyncio.sleep(period)

    async def heal(self) -> None:
        if self._flapping is not None:
            self._flapping.cancel()
            await asyncio.wait([self._flapping])
        await super().heal()


class Vanish(Cut):
    """Unlike a killed process, a vanished host does not close its connections, so peers must time out."""

    name = "vanish"
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._gone: list[str] = []

    def lacking(self) -> str | None:
        return None if self.cluster.network.carries_packets else "it needs real connections: --net netns"

    async def choose(self) -> Iterable[Pair]:
        self._gone = self.attack.pick(1)
        return both_ways(self._gone, [*self.cluster.names, CLIENT])

    async def inject(self) -> object:
        await super().inject()
        await self.cluster.kill(*self._gone)
        return self._gone or None

    async def heal(self) -> None:
        await super().heal()
        gone, self._gone = self._gone, []
        await self.cluster.start(*gone)
        self.attack.release(gone)


class Degraded(Nemesis):
    """Base class for slow and lossy links."""

    seconds = (2.0, 8.0)

    def links(self, ones: Iterable[str], others: Iterable[str]) -> list[Link]:
        return [self.cluster.network.link(source, target) for source, target in both_ways(ones, others)]

    def all_links(self) -> list[Link]:
        return self.links(self.cluster.names, self.cluster.names)


class Slow(Degraded):
    """Adds latency to all links, or to those of one node."""

    name = "slow"

    async def inject(self) -> object:
        delay, names = self.rng.choice(DELAYS_SECONDS), self.cluster.names
        return await self._delay(names if self.rng.random() < 0.5 else [self.rng.choice(names)], delay)

    async def inject_on(self, name: str) -> object:
        return await self._delay([name], self.rng.choice(DELAYS_SECONDS))

    async def _delay(self, victims: list[str], delay: float) -> object:
        for link in self.links(victims, self.cluster.names):
            link.delay, link.jitter = delay, delay / 2
        await self.cluster.network.changed()
        return [victims, delay]

    async def heal(self) -> None:
        for link in self.all_links():
            link.delay = link.jitter = 0.0
        await self.cluster.network.changed()


class Lossy(Degraded):
    """Drops and duplicates packets between nodes. Proxied TCP sees a loss as a retransmission delay."""

    name = "lossy"

    async def inject(self) -> object:
        return await self._lose(self.all_links())

    async def inject_on(self, name: str) -> object:
        return [name, await self._lose(self.links([name], self.cluster.names))]

    async def _lose(self, links: list[Link]) -> float:
        loss = self.rng.choice(LOSS_RATES)
        for link in links:
            link.loss = link.doubled = loss
        await self.cluster.network.changed()
        return loss

    async def heal(self) -> None:
        for link in self.all_links():
            link.loss = link.doubled = 0.0
        await self.cluster.network.changed()
