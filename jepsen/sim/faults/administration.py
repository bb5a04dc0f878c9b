"""Administrative operations under load, and placement driver crashes."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from itertools import pairwise
from typing import Any

from jepsen.sim.cluster import POLL_SECONDS, SimCluster, SimulationError
from jepsen.sim.faults.base import Fault, cross_shard_keys
from jepsen.sim.node import SimNode
from kvstore.base.errors import NotLeader
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import user_bounds
from kvstore.server.state.merge import nodes_of

SHARDS_MAX = 8
CROSS_SHARDS_MIN = 3
SPLITS_MAX = 200
UNDRAINS_MAX = 20
OPERATOR_POLLS = 60
OPERATOR_POLL_SECONDS = 0.05

Work = Callable[[SimNode], Coroutine[Any, Any, Any]]


class Administration(Fault):
    """An administrative request sent to a random node."""

    seconds = (0.0, 0.0)

    async def ask(self, work: Work) -> str | None:
        """Return the request's result, or None if no node is serving."""
        through = self.through()
        if through is None:
            return None
        name, node = through
        said = await self.cluster.administer(name, work(node))
        self.took_effect = said == "done"
        return said


class Transfer(Administration):
    name = "transfer"

    async def inject(self) -> object:
        shard = self.rng.choice([META_SHARD, *self.cluster.shards()])
        target = self.rng.choice(self.cluster.names)
        said = await self.ask(lambda node: node.admin.transfer(shard, target))
        return None if said is None else [shard, target, said]


class Split(Administration):
    """Splits a shard in the middle, or at a key that clients use."""

    name = "split"

    async def inject(self) -> object:
        shards = list(self.cluster.shards())
        if not shards or len(shards) >= SHARDS_MAX:
            return None
        shard = self.rng.choice(shards)
        key = None
        if self.rng.random() < 0.7:
            shard, key = _split_point(self.cluster, self.rng)
        at = None if key is None else key.encode()
        said = await self.ask(lambda node: node.admin.split(shard, at))
        return None if said is None else [shard, key, said]


def keys_of_clients(rng: random.Random) -> list[str]:
    """Return split keys that divide the workloads' data."""
    number = rng.randrange(1 << 32)
    return [
        f"register/{number:08x}",
        f"scan/{number % 100_000:06d}",
        "counter/2",
        "set/2",
        "stale/2",
        "idempotence/2",
        "{append-too}",
        "{bank}",
        f"ttl/{number % 100:02d}",
        f"{{watch-{number % 7 + 1}}}",
    ]


def _split_point(cluster: SimCluster, rng: random.Random) -> tuple[int, str]:
    """A shard and a key, usually within the data of the running workloads. Some shard must have a leader."""
    keys = keys_of_clients(rng)
    used = cross_shard_keys(cluster) or [key for key in keys if key.lstrip("{").startswith(cluster.swarm.workloads)]
    used += [keys[0].replace("register", name) for name in cluster.swarm.workloads if name.startswith("register-")]
    key = rng.choice(used if used and rng.random() < 0.8 else keys)
    return _shard_of(cluster, key, rng), key


def _shard_of(cluster: SimCluster, key: str, rng: random.Random) -> int:
    """The key's shard, or any shard if that has no leader."""
    for _, replica in cluster.replicas():
        if replica.group != META_SHARD and (descriptor := replica.leads) is not None:
            start, end = user_bounds(descriptor)
            if start <= key.encode() and (not end or key.encode() < end):
                return descriptor.id
    return rng.choice(list(cluster.shards()))


async def split_into(cluster: SimCluster, count: int, rng: random.Random) -> None:
    """Create the initial shards before the fault phase. Raises SimulationError."""
    keys = cross_shard_keys(cluster)
    if keys:
        count = max(count, CROSS_SHARDS_MIN)
    for _ in range(SPLITS_MAX):
        shards = list(cluster.shards())
        if len(shards) >= count:
            return
        node = cluster.machines[cluster.serving[0]].node
        assert node is not None
        if shards:
            shard, key = _split_point(cluster, rng)
            if len(shards) <= len(keys):
                key = keys[len(shards) - 1]
                shard = _shard_of(cluster, key, rng)
            await cluster.administer(cluster.serving[0], node.admin.split(shard, key.encode()))
        await asyncio.sleep(POLL_SECONDS)
    raise SimulationError(f"the keys can't be split into {count} shards")


class Merge(Administration):
    name = "merge"

    async def inject(self) -> object:
        pairs = self._pairs()
        if not pairs or (len(self.cluster.shards()) == 2 and cross_shard_keys(self.cluster)):
            return None
        shard, neighbour = self.rng.choice(pairs)
        said = await self.ask(lambda node: node.admin.merge(shard, neighbour))
        return None if said is None else [shard, neighbour, said]

    def _pairs(self) -> list[tuple[int, int]]:
        """Adjacent shards according to their leaders, preferring pairs with replicas on the same nodes."""
        led = [descriptor for _, replica in self.cluster.replicas() if (descriptor := replica.leads) is not None]
        led.sort(key=lambda one: (one.start, one.version))
        meeting = [(left, right) for left, right in pairwise(led) if left.end == right.start]
        together = [(left, right) for left, right in meeting if nodes_of(left) == nodes_of(right)]
        return [(left.id, right.id) for left, right in together or meeting]


class Scatter(Administration):
    name = "scatter"

    async def inject(self) -> object:
        return await self.ask(lambda node: node.admin.placement.scatter(list(self.cluster.shards()), None))


class Move(Administration):
    """Counts as data loss, because the placement driver may remove another replica concurrently and leave two."""

    name = "move"

    async def inject(self) -> object:
        shards = list(self.cluster.shards())
        shard = self.rng.choice([META_SHARD, *shards])
        there = {name for name, replica in self.cluster.replicas() if replica.group == shard}
        free = [name for name in self.cluster.serving if name not in there]
        if not free or not self.attack.may_lose():
            return None
        newcomer, leaver = self.rng.choice(free), self.rng.choice(sorted(there))
        said = [await self.ask(lambda node: node.admin.add_replica(shard, newcomer))]
        if said == ["done"] and self.lose([leaver]):
            said.append(await self.ask(lambda node: node.admin.remove_replica(shard, leaver)))
        return [shard, newcomer, leaver, said]

    async def heal(self) -> None:
        for name in self.targets:
            await self.attack.regain(name)
        self.release()


class Drain(Administration):
    name = "drain"
    seconds = (2.0, 10.0)

    async def inject(self) -> object:
        name = self.rng.choice(self.cluster.names)
        said = await self.ask(lambda node: node.admin.placement.drain(name))
        self.targets = [name]
        return None if said is None else [name, said]

    async def heal(self) -> None:
        struck, self.targets = self.targets, []
        for name in struck:
            await self._undrain(name)

    async def _undrain(self, name: str) -> None:
        for _ in range(UNDRAINS_MAX):
            if await self.ask(lambda node: node.admin.placement.undrain(name)) == "done":
                return
            await asyncio.sleep(0.5)


class KillPlacement(Fault):
    """Kills the meta leader, during an operator if one starts soon."""

    name = "kill-placement"
    seconds = (0.0, 5.0)

    async def inject(self) -> object:
        operators: list[str] = []
        for _ in range(OPERATOR_POLLS):
            if operators := self._operators():
                break
            await asyncio.sleep(OPERATOR_POLL_SECONDS)
        leader = self.cluster.leader(META_SHARD)
        names = self.pick(1, [] if leader is None else [leader])
        self.cluster.kill(*names)
        self.took_effect = bool(operators)
        return [*names, operators] if names else None

    async def heal(self) -> None:
        self.cluster.start(*self.targets)
        self.release()

    def _operators(self) -> list[str]:
        leader = self.cluster.leader(META_SHARD)
        node = None if leader is None else self.cluster.machines[leader].node
        try:
            rows = [] if node is None else node.admin.placement.placement_service.driver.describe()
        except NotLeader:
            return []
        return [f"{row['kind']} {row['shard']}" for row in rows if row["state"] == "running"]


FAULTS: tuple[type[Fault], ...] = (Transfer, Split, Merge, Scatter, Move, Drain, KillPlacement)
