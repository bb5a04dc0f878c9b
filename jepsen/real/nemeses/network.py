"""Faults of the network: cuts of every shape, slow links, lossy links."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from jepsen.real.links import CLIENT, Link
from jepsen.real.nemeses.base import Attack, Nemesis


class Cut(Nemesis):
    """Some links carry nothing. What a subclass chooses are (from, to) pairs."""

    seconds = (1.0, 8.0)

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._cut: list[tuple[str, str]] = []

    async def choose(self) -> Iterable[tuple[str, str]]:
        raise NotImplementedError

    async def strike(self) -> object:
        self._cut = list(await self.choose())
        await self._set(True)
        return [f"{source}>{target}" for source, target in self._cut] or None

    async def mend(self) -> None:
        await self._set(False)
        self._cut = []

    async def _set(self, cut: bool) -> None:
        for source, target in self._cut:
            link = self.cluster.network.link(source, target)
            link.cut_by = link.cut_by | {self} if cut else link.cut_by - {self}
        await self.cluster.network.changed()

    def shuffled(self) -> list[str]:
        return self.rng.sample(self.cluster.names, len(self.cluster.names))


def both_ways(ones: Iterable[str], others: Iterable[str]) -> list[tuple[str, str]]:
    second = list(others)
    pairs = [(one, other) for one in ones for other in second if one != other]
    return [*pairs, *((other, one) for one, other in pairs)]


class PartitionOne(Cut):
    """One node from all the others."""

    name = "partition-one"

    async def choose(self) -> Iterable[tuple[str, str]]:
        one, *others = self.shuffled()
        return both_ways([one], others)


class PartitionLeader(Cut):
    """A shard's leader from all the others."""

    name = "partition-leader"

    async def choose(self) -> Iterable[tuple[str, str]]:
        shard = await self.attack.user_shard()
        leader = await self.cluster.leader(shard) if shard is not None else None
        return both_ways([leader], self.cluster.names) if leader is not None else []


class PartitionHalves(Cut):
    """A minority from the majority."""

    name = "partition-halves"

    async def choose(self) -> Iterable[tuple[str, str]]:
        names = self.shuffled()
        middle = (len(names) - 1) // 2
        return both_ways(names[:middle], names[middle:])


class PartitionRing(Cut):
    """Each node sees a majority, and no two the same one. Of three: one link is cut."""

    name = "partition-ring"

    async def choose(self) -> Iterable[tuple[str, str]]:
        names = self.shuffled()
        count = len(names)
        if count < 5:
            return both_ways(names[:1], names[1:2])
        near = {(place, (place + step) % count) for place in range(count) for step in (-1, 0, 1)}
        return [(names[i], names[j]) for i in range(count) for j in range(count) if (i, j) not in near]


class PartitionOneWay(Cut):
    """One node hears the others and is not heard, or the other way round."""

    name = "partition-one-way"

    async def choose(self) -> Iterable[tuple[str, str]]:
        one, *others = self.shuffled()
        if self.rng.random() < 0.5:
            return [(one, other) for other in others]
        return [(other, one) for other in others]


class PartitionBridge(Cut):
    """Two groups that see each other only through one node: A-B and B-C are well, A-C is cut."""

    name = "partition-bridge"

    async def choose(self) -> Iterable[tuple[str, str]]:
        _, *rest = self.shuffled()
        middle = len(rest) // 2
        return both_ways(rest[:middle], rest[middle:])


class PartitionClients(Cut):
    """The clients from a shard's leader; the nodes are well."""

    name = "partition-clients"

    async def choose(self) -> Iterable[tuple[str, str]]:
        shard = await self.attack.user_shard()
        leader = await self.cluster.leader(shard) if shard is not None else None
        return [(CLIENT, leader), (leader, CLIENT)] if leader is not None else []


class Flapping(Cut):
    """One node is cut off and healed again, many times a second to once in a while."""

    name = "flapping"
    seconds = (0.0, 0.0)

    async def choose(self) -> Iterable[tuple[str, str]]:
        one, *others = self.shuffled()
        return both_ways([one], others)

    async def strike(self) -> object:
        said = await super().strike()
        period = self.rng.choice((0.05, 0.3, 1.2))
        for _ in range(self.rng.randint(3, 8)):
            await self._set(True)
            await asyncio.sleep(period)
            await self._set(False)
            await asyncio.sleep(period)
        return said


class Vanish(Cut):
    """A host is gone without a word, as when its power fails: nobody tells those who are connected with it, or try to
    be. A killed process is missed at once, since its kernel closes its connections; a host has to be waited for."""

    name = "vanish"
    takes_nodes = True

    def __init__(self, attack: Attack) -> None:
        super().__init__(attack)
        self._gone: list[str] = []

    def lacking(self) -> str | None:
        return None if self.cluster.network.carries_packets else "it needs real connections: --net netns"

    async def choose(self) -> Iterable[tuple[str, str]]:
        self._gone = self.attack.pick(1)
        return both_ways(self._gone, [*self.cluster.names, CLIENT])

    async def strike(self) -> object:
        await super().strike()
        await self.cluster.kill(*self._gone)
        return self._gone or None

    async def mend(self) -> None:
        await super().mend()
        gone, self._gone = self._gone, []
        await self.cluster.start(*gone)
        self.attack.release(gone)


class Bad(Nemesis):
    """Links that carry, but badly."""

    seconds = (2.0, 8.0)

    def links(self, ones: Iterable[str], others: Iterable[str]) -> list[Link]:
        return [self.cluster.network.link(source, target) for source, target in both_ways(ones, others)]

    def all_links(self) -> list[Link]:
        return self.links(self.cluster.names, self.cluster.names)


class Slow(Bad):
    """All links, or those of one node, take longer."""

    name = "slow"

    async def strike(self) -> object:
        delay = self.rng.choice((0.01, 0.05, 0.2))
        names = self.cluster.names
        victims = names if self.rng.random() < 0.5 else [self.rng.choice(names)]
        for link in self.links(victims, names):
            link.delay, link.jitter = delay, delay / 2
        await self.cluster.network.changed()
        return [victims, delay]

    async def mend(self) -> None:
        for link in self.all_links():
            link.delay = link.jitter = 0.0
        await self.cluster.network.changed()


class Lossy(Bad):
    """Some of what is sent between nodes is lost, or comes twice: datagrams (UDP), and where real packets are carried
    TCP's, too; else a segment's loss is the time that it takes to send it again."""

    name = "lossy"

    async def strike(self) -> object:
        loss = self.rng.choice((0.02, 0.1, 0.3))
        for link in self.all_links():
            link.loss = link.doubled = loss
        await self.cluster.network.changed()
        return loss

    async def mend(self) -> None:
        for link in self.all_links():
            link.loss = link.doubled = 0.0
        await self.cluster.network.changed()
