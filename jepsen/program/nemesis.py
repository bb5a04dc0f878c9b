"""Injects random faults, one at a time, while the program is active.

Invariant: random faults never overlap the program's own node faults, so neither heals the other.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress

from jepsen.program.loop import ProgramLoop
from jepsen.sim.cluster import SimCluster
from jepsen.sim.faults import FAULTS, GROUPS, Attack, Fault
from jepsen.sim.faults.administration import SHARDS_MAX, Administration

DEFAULT = ("kill", "kill-all", "pause", "restart", *GROUPS["partition"], "slow", "lossy", "transfer", "split", "merge")
OFFERED = tuple(name for name in (*FAULTS, *GROUPS) if name not in ("copies", *GROUPS["copies"]))
"""Copies and rollbacks test the store's own checks, and some need a phase that a program does not have."""
FAULTY_WAKEUPS = 8  # later wake-ups from a skip get faults ever more rarely, because recovery cannot be skipped


def fault_names(faults: bool | str | Iterable[str] | None) -> list[str]:
    """Expand groups. The result is sorted, so that a set of names replays too. Raises ValueError."""
    if faults is None or isinstance(faults, bool):
        faults = DEFAULT if faults else ()
    found: set[str] = set()
    for name in faults.split(",") if isinstance(faults, str) else faults:
        if name not in OFFERED:
            raise ValueError(f"unknown fault {name!r}; choose from {', '.join(OFFERED)}")
        found.update(GROUPS.get(name, (name,)))
    return sorted(found)


class SplitInHalf(Administration):
    """Replaces the harness's split, which prefers the keys of its own workloads."""

    name = "split"

    async def inject(self) -> object:
        shards = list(self.cluster.shards())
        if not 0 < len(shards) < SHARDS_MAX:
            return None
        shard = self.rng.choice(shards)
        return [shard, await self.ask(lambda node: node.admin.split(shard, None))]


class Nemesis:
    def __init__(self, loop: ProgramLoop, cluster: SimCluster, names: list[str]) -> None:
        self.events: list[tuple[float, str]] = []  # loop time and description
        self.changed_at = 0.0  # when a fault last began or ended
        self._loop = loop
        self._kinds = [SplitInHalf if name == SplitInHalf.name else FAULTS[name] for name in names]
        self._attack = Attack(cluster)
        self._rng = random.Random(f"{cluster.swarm.seed} nemesis")
        self._turn = asyncio.Lock()
        self._interrupted = asyncio.Event()

    @property
    def injecting(self) -> bool:
        return self._turn.locked()

    def record(self, event: str) -> None:
        self.changed_at = self._loop.time()
        self.events.append((self.changed_at, event))

    @asynccontextmanager
    async def manual(self, event: str) -> AsyncIterator[None]:
        """Heal the current random fault, so that the program can inject its own."""
        self._interrupted.set()
        async with self._turn:
            yield
            self.record(event)

    async def run(self, allowed: Callable[[], bool]) -> None:
        loop, rng = self._loop, self._rng
        skips, spared_until = -1, 0.0
        while self._kinds:
            await loop.wait_active()
            if skips == loop.skips:
                delay = rng.uniform(0.1, 2.0)
            else:  # a burst of activity may last only milliseconds
                skips, delay = loop.skips, 10 ** rng.uniform(-2.5, -0.7)
                spared_until = loop.time() + 1.0 if rng.random() * skips > FAULTY_WAKEUPS else 0.0
            if loop.time() < spared_until:
                continue
            await asyncio.sleep(delay)
            async with self._turn:
                if allowed() and skips == loop.skips:  # after a skip, held leases must be renewed first
                    await self._inject(rng.choice(self._kinds)(self._attack, random.Random(rng.getrandbits(64))))

    async def _inject(self, fault: Fault) -> None:
        self._interrupted.clear()
        details = await fault.inject()
        if details is not None:
            self.record(f"{fault.name} {details}")
            with suppress(TimeoutError):
                async with asyncio.timeout(fault.rng.uniform(*fault.seconds)):
                    await self._interrupted.wait()
        await fault.heal()
        if details is not None:
            self.record(f"end of {fault.name}")
