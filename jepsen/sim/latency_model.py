"""Seeded network delay, packet loss and disk latency.

With a shared random generator, removing one operation would change every later delay and defeat shrinking.

Invariant: each draw depends only on the seed, a name, the current millisecond and the attempt number.
"""

import random
from zlib import crc32

from jepsen.memory.transport import LatencyModel, MemoryNetwork
from jepsen.sim.loop import VirtualLoop
from kvstore.server.transport.settings import TransportSettings

Pair = tuple[str, str]
_MASK = (1 << 64) - 1


class Chance:
    """Deterministic numbers in [0, 1), keyed by name and time."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        self._loop = loop
        self._seed = seed & _MASK
        self._names: dict[object, int] = {}

    def of(self, name: object, salt: int = 0) -> float:
        """Hash the seed, time, `name` and `salt` to a number in [0, 1). `name` is a string or a tuple of strings."""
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
    """Applies the latency and loss model to Raft connections. Other traffic queries it for the same conditions."""

    def __init__(
        self, chance: Chance, rng: random.Random, *, latency_model: LatencyModel, settings: TransportSettings
    ) -> None:
        super().__init__(rng, latency_model=latency_model, settings=settings)
        self._chance = chance
        self._slower: dict[Pair, dict[object, float]] = {}  # maximum extra delay in seconds, per fault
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
        """Remove the delay and loss added by this fault."""
        for links in (self._slower, self._lossier):
            for pair in [pair for pair, desired in links.items() if who in desired]:
                del links[pair][who]
                if not links[pair]:
                    del links[pair]

    @property
    def fair(self) -> bool:
        """Whether no link is degraded."""
        return not self._slower and not self._lossier
