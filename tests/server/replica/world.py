"""Hosts on in-memory stores and transport, with virtual time that simulates seconds in milliseconds.

Everything below the API is production code. A crash loses unsynced writes.
"""

import asyncio
import functools
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from jepsen.memory.stores import MemoryDisk, MemoryLogStore, MemoryStateStore
from jepsen.memory.transport import MemoryNetwork, MemoryTransport
from jepsen.sim.loop import simulated as simulated
from kvstore.base.clock import Clock
from kvstore.base.shards import Replica as Place
from kvstore.base.shards import ShardDescriptor, keyspace_range
from kvstore.operations import Delete, Get, Mutation, Put, encode
from kvstore.server.admin.merges import MergeAdmin
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta.bootstrap import Founders, founding_shards
from kvstore.server.metrics import Metrics
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.execution.replica_change import CATCH_UP_ENTRIES
from kvstore.server.replica.environment import Environment, NodeAddress
from kvstore.server.replica.replica import Replica
from kvstore.server.router.forward import Forwarder
from kvstore.server.router.router import ShardRouter
from kvstore.server.router.shard_map import ShardMap
from kvstore.server.service.service import Service
from kvstore.server.transport.hello import Identity
from kvstore.server.transport.settings import TransportSettings
from kvstore.testing.polling import until
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read, Refused, Results
from raft import ConfState, Role

SHARD = 2
FIRST_MORE = 10
Answer = Results | Refused


class LoopClock:
    def __init__(self, loop: asyncio.AbstractEventLoop, ahead_ms: int) -> None:
        self._loop = loop
        self._ahead_ms = ahead_ms

    def boot_ms(self) -> int:
        return int(self._loop.time() * 1_000)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.boot_ms() + self._ahead_ms

    def perf(self) -> float:
        return self._loop.time()


class Events:
    """Passes MultiRaft's events to the parts of a node that a test has."""

    def __init__(self, shard_map: ShardMap) -> None:
        self.shard_map = shard_map
        self.merges: MergeAdmin | None = None

    def on_leader_change(self) -> None:
        pass

    def on_peers_change(self) -> None:
        pass

    def on_health_change(self) -> None:
        pass

    def on_routes_change(self) -> None:
        self.shard_map.touch()

    def on_frozen(self) -> None:
        if self.merges is not None:
            self.merges.resume_frozen()


class SimNode:
    """A simulated node. Its disk persists; everything else lasts from `boot` to `crash`."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.node = name * 16
        self.address = f"{name}:1"
        self.disk = MemoryDisk()
        self.fatal: list[BaseException] = []
        self.boots = 0
        self.running = False
        self.clock_ahead_ms = 0  # takes effect at the next boot

    def open(self) -> None:
        """Open the stores and create MultiRaft without starting it."""
        loop = asyncio.get_running_loop()
        self.boots += 1
        self.log = MemoryLogStore(self.disk, loop=loop, on_fatal=self.fatal.append)
        self.states = MemoryStateStore(self.disk, loop=loop, on_fatal=self.fatal.append)
        clock: Clock = LoopClock(loop, self.clock_ahead_ms)
        self.environment = Environment(
            config=NodeConfig(name=self.name, data=Path("/nowhere"), **self.world.settings),
            node=self.node,
            boot=f"{self.name}-{self.boots}",
            clock=clock,
            rng=random.Random(self.world.rng.getrandbits(64)),
            metrics=Metrics(node=self.name),
            log_store=self.log,
            state_store=self.states,
        )
        for other in self.world.nodes.values():
            self.environment.addresses[other.node] = NodeAddress(other.name, other.address)
        self.multiraft = MultiRaft(self.environment, on_fatal=self.fatal.append)
        self.shard_map = ShardMap(self.multiraft.core)
        self.environment.attach_routes(self.shard_map)
        self.events = Events(self.shard_map)
        self.multiraft.report_to(self.events)
        self.router = ShardRouter(self.multiraft, self.environment, self.shard_map, Forwarder())
        self.service = Service(self.router, self.environment.config.limits)

    async def boot(self) -> None:
        if not self.boots or self.running is False:
            self.open()
        clock = self.environment.clock
        identity = Identity(
            cluster="c", node=self.node, name=self.name, boot=self.environment.boot, wall_ms=clock.wall_ms
        )
        self.transport: MemoryTransport = self.world.network.transport(identity, self.address)
        self.transport.set_peers({other.node: other.address for other in self.world.nodes.values()})
        self.multiraft.attach(self.transport)
        self.multiraft.start()
        await self.transport.start(self.multiraft)
        self.multiraft.campaign_if_alone()
        self.running = True

    async def crash(self) -> None:
        """Simulate SIGKILL: unsynced writes are lost, and peers are not notified."""
        self.running = False
        self.disk.crash()
        self.multiraft.halt()
        self.transport.kill()
        await self.multiraft.close()

    @property
    def replica(self) -> Replica:
        return self.multiraft.core.replicas[SHARD]

    # -- requests

    def mutate(
        self,
        *operations: Mutation,
        timeout_ms: int = 10_000,
        version: int = 1,
        session: bytes = b"",
        shard: int = SHARD,
    ) -> asyncio.Future[Answer]:
        """Send the mutations directly to this node's replica."""
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        raw = msgspec.Raw(encode(list(operations)))
        self.service.mutate(
            Mutate(1, shard, version, timeout_ms, session, 0, self.router.stamp_ms(), raw), future.set_result
        )  # a second reply raises
        return future

    def put(self, key: bytes, value: bytes, *, timeout_ms: int = 10_000, shard: int = SHARD) -> asyncio.Future[Answer]:
        return self.mutate(Put(0, key, value), timeout_ms=timeout_ms, shard=shard)

    def delete(self, key: bytes) -> asyncio.Future[Answer]:
        return self.mutate(Delete(0, key))

    def get(
        self,
        key: bytes,
        *,
        timeout_ms: int = 10_000,
        max_staleness_ms: int = LINEARIZABLE,
        shard: int = SHARD,
        version: int = 1,
    ) -> asyncio.Future[Answer]:
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        raw = msgspec.Raw(encode([Get(0, key)]))
        self.service.read(Read(1, shard, version, timeout_ms, max_staleness_ms, raw), future.set_result)
        self.multiraft.begin_reads_soon()
        return future


class World:
    """A cluster bootstrapped by nodes a, b and c.

    `spare` nodes have no replicas. `more` adds groups to the two that every cluster has, numbered from FIRST_MORE, each
    with its own keyspace.
    """

    def __init__(self, *, nodes: int = 3, spare: int = 0, seed: int = 0, more: int = 0, **settings: Any) -> None:
        self.rng = random.Random(seed)
        self.settings: dict[str, Any] = {
            "tick_ms": 20,
            "heartbeat_ms": 40,
            "election_ms": 300,
            "flush_interval_ms": 3_600_000,
        } | settings
        self.more = more
        self.network = MemoryNetwork(
            random.Random(seed + 1), settings=TransportSettings.for_elections(self.settings["election_ms"])
        )
        self.nodes = {name: SimNode(self, name) for name in "abcdefg"[: nodes + spare]}
        self.founders = list(self.nodes.values())[:nodes]

    async def __aenter__(self) -> World:
        founders = tuple((node.name, node.node, node.address) for node in self.founders)
        loop = asyncio.get_running_loop()
        for node in self.nodes.values():
            node.open()
            shards = (*founding_shards(founders), *more_shards(founders, self.more)) if node in self.founders else ()
            for descriptor, conf_state in shards:
                written: asyncio.Future[None] = loop.create_future()
                node.multiraft.lifecycle.found(descriptor, conf_state, done=functools.partial(written.set_result, None))
                await written
            node.log.close()
            node.states.close()
            await node.boot()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.nodes.values():
            if node.running:
                await node.crash()
        await asyncio.sleep(5.0)  # what was in progress in the network

    async def until(self, true: Callable[[], bool], *, seconds: float = 20.0) -> None:
        await until(true, seconds=seconds)

    def leaders(self, *, among: list[SimNode] | None = None) -> list[SimNode]:
        nodes = among if among is not None else list(self.nodes.values())
        return [node for node in nodes if node.running and node.multiraft.leads(SHARD)]

    async def leader(self, *, among: list[SimNode] | None = None) -> SimNode:
        """Wait for a leader that can commit, as shown by a successful read."""
        async with asyncio.timeout(30):
            while True:
                for node in self.leaders(among=among):
                    if isinstance(await node.get(b"?", timeout_ms=200), Results):
                        return node
                await asyncio.sleep(0.01)

    def others(self, node: SimNode) -> list[SimNode]:
        return [one for one in self.nodes.values() if one is not node]

    async def leave_behind(self, node: SimNode, leader: SimNode) -> None:
        """Crash the node, and write until it lags by more entries than a learner may for promotion."""
        await node.crash()
        for _ in range(CATCH_UP_ENTRIES + 10):
            assert isinstance(await leader.put(b"k", b"v"), Results)

    def isolate(self, node: SimNode) -> None:
        self.network.partition([node.node], [one.node for one in self.others(node)])


def more_shards(founders: Founders, count: int) -> Iterator[tuple[ShardDescriptor, ConfState]]:
    """Yield extra shards, which are bootstrapped like any other."""
    ids = tuple(range(1, 1 + len(founders)))
    for group in range(FIRST_MORE, FIRST_MORE + count):
        start, end = keyspace_range(group)
        replicas = tuple(Place(node, place) for (_, node, _), place in zip(founders, ids, strict=True))
        shard = ShardDescriptor(id=group, keyspace=group, start=start, end=end, version=1, conf=1, replicas=replicas)
        yield shard, ConfState(voters=ids)


def role(node: SimNode) -> Role:
    return node.replica.raw.role
