"""The simulated fault interface, and the shared state that keeps concurrent faults survivable.

Invariant: `heal` removes the fault completely. All choices come from the fault's own random generator.
Invariant: unless a fault targets all nodes, a majority stays unaffected, so clients make progress.
Invariant: at most one node at a time loses acknowledged data or is removed, and the cluster recovers fully in between.
    Once a node's files are corrupted no other node loses data, because corruption may be detected late.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.convergence import WHOLE_SECONDS_MAX, Floors, missing
from jepsen.sim.invariants import InvariantChecker
from jepsen.sim.node import SimNode
from jepsen.workloads import WORKLOADS
from kvstore.base.ids import META_SHARD

COMMIT_POLLS = 200


def cross_shard_keys(cluster: SimCluster) -> list[str]:
    """The split keys of the running workloads that span shards."""
    return [key for name in cluster.swarm.workloads for key in WORKLOADS[name].split_keys()]


class Attack:
    """State shared by a run's faults. Dicts serve as ordered sets."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.busy: dict[str, None] = {}  # nodes affected by a fault
        self.losing: dict[str, None] = {}  # nodes that have lost data or are about to
        self.damaged: str | None = None  # node with corrupted files, which may be detected at any later time
        self.active = 0  # faults between their injection and the end of their healing
        self.is_calm = False  # no further fault may begin
        self.aftermath: Callable[[InvariantChecker], Awaitable[str | None]] | None = None
        """The rest of a fault, to run after the final reads. It returns any damage that it may leave."""

    def damage(self, name: str) -> None:
        """Note that the node's files are being corrupted."""
        self.damaged = name
        self.cluster.machines[name].damaged = True

    def may_lose(self, name: str | None = None) -> bool:
        """Whether this node, or one that has yet to join, may lose its data."""
        return not self.losing and self.damaged in (None, name)

    @asynccontextmanager
    async def calm(self) -> AsyncIterator[None]:
        """Let the caller's fault be the only one during the block."""
        self.is_calm = True
        try:
            await until(lambda: "other faults did not end" if self.active > 1 else None, seconds=WHOLE_SECONDS_MAX)
            yield
        finally:
            self.is_calm = False

    async def regain(self, name: str) -> None:
        """Wait for full replication, then allow the next data loss."""
        await self.recovered(name)
        self.losing.pop(name, None)

    async def recovered(self, name: str) -> None:
        floors: Floors = {}

        def lacking() -> str | None:
            self.cluster.check()
            self.cluster.start(name)  # another fault may have killed it and left the restart to this one
            why = missing(self.cluster, floors)
            return None if why is None else f"the replicas lost on {name} were not rebuilt: {why}"

        await until(lacking, seconds=WHOLE_SECONDS_MAX)


class Fault:
    """One injection of a fault."""

    name = "?"
    seconds = (0.5, 6.0)
    """Minimum and maximum fault duration."""

    def __init__(self, attack: Attack, rng: random.Random) -> None:
        self.attack = attack
        self.cluster = attack.cluster
        self.rng = rng
        self.targets: list[str] = []
        self.took_effect = True  # False if it was rejected, got no response or had no target
        self._repeating: asyncio.Task[None] | None = None

    async def inject(self) -> object:
        """Start the fault and return JSON details for the history, or None if it could not be injected."""
        raise NotImplementedError

    async def inject_on(self, name: str) -> object:
        """As `inject`, but on this running node alone, and without end until `heal`. For permanent faults."""
        raise NotImplementedError

    async def heal(self) -> None:
        self.release()

    def repeat(self, cycle: Callable[[], Awaitable[None]]) -> None:
        """Run the cycle in the background until `stop_repeating`."""

        async def run() -> None:
            while True:
                await cycle()

        self._repeating = asyncio.create_task(run())

    def stop_repeating(self) -> None:
        if self._repeating is not None:
            self._repeating.cancel()

    def release(self) -> None:
        """Release and start the targets. `kill-all` leaves restarting a reserved node to the fault that reserved it."""
        for name in self.targets:
            self.attack.busy.pop(name, None)
        self.cluster.start(*self.targets)
        self.targets = []

    def pick(self, count: int = 1, among: Iterable[str] | None = None) -> list[str]:
        busy = self.attack.busy
        room = (len(self.cluster.names) - 1) // 2 - len(busy)
        free = [name for name in (self.cluster.running if among is None else among) if name not in busy]
        self.targets = self.rng.sample(free, max(0, min(count, room, len(free))))
        busy.update(dict.fromkeys(self.targets))
        return self.targets

    def lose(self, among: Iterable[str] | None = None) -> str | None:
        """Reserve a node for data loss, unless another loss is still being repaired."""
        names = self.cluster.running if among is None else among
        picked = self.pick(1, [name for name in names if self.attack.may_lose(name)])
        self.attack.losing.update(dict.fromkeys(picked))
        return picked[0] if picked else None

    async def await_commit(self) -> None:
        """Wait briefly for a two-phase commit to be prepared or decided, if the workload has any."""
        if not cross_shard_keys(self.cluster):
            return
        decided, swarm = self.rng.random() < 0.3, self.cluster.swarm
        for _ in range(COMMIT_POLLS):
            tables = [one.state.locks for _, one in self.cluster.replicas() if one.is_leader and one.state]
            if any(locks.commits if decided else locks.parts for locks in tables):
                return
            await asyncio.sleep(min(0.005, swarm.latency_seconds[1] + swarm.disk_seconds[1]))

    def some_leader(self) -> str | None:
        shard = self.rng.choice([META_SHARD, *self.cluster.shards()])
        return self.cluster.leader(shard)

    def through(self) -> tuple[str, SimNode] | None:
        """Return a random serving node."""
        serving = self.cluster.serving
        name = self.rng.choice(serving) if serving else ""
        node = self.cluster.machines[name].node if name else None
        return None if node is None else (name, node)
