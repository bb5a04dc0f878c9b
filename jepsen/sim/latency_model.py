"""What the network does to what sets out now, and how long a disk takes: drawn from the seed, the place and the moment.

Not from a generator that everybody shares, whose numbers would depend on how many were drawn before: so a run in which
one operation or one fault is left out has the same weather as the run that it was left out of, which is what makes a
failing run small.

Invariant: chance depends on nothing but the seed, the name and the millisecond (and the attempt, where there are some).
"""

from __future__ import annotations

import random
from zlib import crc32

from jepsen.sim.loop import VirtualLoop
from kvstore.transport.memory import LatencyModel, MemoryNetwork
from kvstore.transport.settings import TransportSettings

Pair = tuple[str, str]
_MASK = (1 << 64) - 1


class Chance:
    """Numbers in [0, 1) by name and moment."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        self._loop = loop
        self._seed = seed & _MASK
        self._names: dict[object, int] = {}

    def of(self, name: object, salt: int = 0) -> float:
        """`name`: a string or a tuple of them."""
        number = self._names.get(name)
        if number is None:
            number = self._names[name] = crc32(repr(name).encode())
        x = self._seed ^ (number << 32) ^ (int(self._loop.time() * 1_000) * 0x9E3779B97F4A7C15) ^ (salt << 56)
        x = ((x & _MASK) ^ ((x & _MASK) >> 30)) * 0xBF58476D1CE4E5B9 & _MASK  # splitmix64
        x = (x ^ (x >> 27)) * 0x94D049BB133111EB & _MASK
        return ((x ^ (x >> 31)) >> 11) / (1 << 53)

    def between(self, name: object, bounds: tuple[float, float]) -> float:
        return bounds[0] + (bounds[1] - bounds[0]) * self.of(name)


class ModelledNetwork(MemoryNetwork):
    """Of Raft's connections; what else there is asks it for its weather."""

    def __init__(
        self, chance: Chance, rng: random.Random, *, latency_model: LatencyModel, settings: TransportSettings
    ) -> None:
        super().__init__(rng, latency_model=latency_model, settings=settings)
        self._chance = chance
        self._slower: dict[Pair, dict[object, float]] = {}  # seconds more at most, by whoever wants it
        self._lossier: dict[Pair, dict[object, float]] = {}

    def latency(self, source: str, target: str) -> float:
        latency_model = self.latency_model
        pair = source, target
        most = latency_model.latency_seconds_max
        if self._slower and (more := self._slower.get(pair)):
            most += sum(more.values())
        least = latency_model.latency_seconds_min
        return least + (most - least) * self._chance.of(pair)

    def loses(self, source: str, target: str, attempt: int = 0) -> bool:
        pair = source, target
        loss = self.latency_model.loss
        if self._lossier and (more := self._lossier.get(pair)):
            loss = max(loss, *more.values())
        return loss > 0 and self._chance.of(pair, 1 + attempt % 255) < loss

    def slow_down(self, who: object, pairs: list[Pair], seconds: float) -> None:
        for pair in pairs:
            self._slower.setdefault(pair, {})[who] = seconds

    def make_lossy(self, who: object, pairs: list[Pair], loss: float) -> None:
        for pair in pairs:
            self._lossier.setdefault(pair, {})[who] = loss

    def clear(self, who: object) -> None:
        """What this one wanted is over."""
        for links in (self._slower, self._lossier):
            for pair in [pair for pair, desired in links.items() if who in desired]:
                del links[pair][who]
                if not links[pair]:
                    del links[pair]

    @property
    def fair(self) -> bool:
        """Whether no link is worse than the others."""
        return not self._slower and not self._lossier
