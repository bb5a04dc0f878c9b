"""A router whose attempts have scripted outcomes."""

import asyncio
import random
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec

from kvstore import __version__
from kvstore.base.shards import Route
from kvstore.base.versions import ClusterVersion
from kvstore.operations import Get, encode
from kvstore.server.config.node import NodeConfig
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.cluster_time import ClusterTime
from kvstore.server.replica.environment import Environment, NodeAddress, NodeAddresses
from kvstore.server.resources.memory import Memory
from kvstore.server.router.forward import Forwarder
from kvstore.server.router.router import ShardRouter
from kvstore.server.router.shard_map import ShardMap
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read, Refused, Results

OK = Results(0, 0, [7])
AHEAD_MS = 1_700_000_060_000
"""The time on this node's clock."""
Outcome = Results | Refused | Exception


def route(leader: str | None = "n1", term: int = 1) -> Route:
    return Route(
        id=2,
        keyspace=1,
        start=b"",
        end=b"",
        version=1,
        conf=1,
        term=term if leader else 0,
        leader=leader,
        address=f"{leader}:1" if leader else None,
        replicas=(("n1", "n1:1", 1), ("n2", "n2:1", 1), ("n3", "n3:1", 1)),
    )


class Script:
    """A forwarder that returns the outcomes in order, and then repeats the last one."""

    def __init__(self, *outcomes: Outcome, seconds: float = 0.001) -> None:
        self.outcomes = list(outcomes)
        self.seconds = seconds
        self.asked: list[tuple[str, Mutate | Read]] = []

    def reaches(self, address: str) -> bool:
        return True

    async def ask(self, address: str, frame: Mutate | Read) -> Results | Refused:
        self.asked.append((address, frame))
        outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
        await asyncio.sleep(min(self.seconds, frame.timeout_ms / 1_000))
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


class Place:
    """A node with no replicas that knows the other nodes' addresses."""

    def __init__(self) -> None:
        config = NodeConfig(name="n9", data=Path("/nowhere"))
        addresses = NodeAddresses()
        for name in ("n1", "n2", "n3"):
            addresses[name] = NodeAddress(name, f"{name}:1")
        self.environment = SimpleNamespace(
            config=config,
            memory=Memory(),
            node="n9",
            cluster_version=ClusterVersion(__version__),
            rng=random.Random(1),
            addresses=addresses,
            address_of=addresses.get,
            clock=SimpleNamespace(
                boot_ms=lambda: int(asyncio.get_running_loop().time() * 1_000), wall_ms=lambda: AHEAD_MS
            ),
        )
        self.environment.cluster_time = ClusterTime(self.environment.clock)
        self.core = SimpleNamespace(replicas={}, changed_routes={}, environment=self.environment)
        self.multiraft = SimpleNamespace(core=self.core, environment=self.environment, leads=lambda shard: False)

    def router(self, script: Script, *known: Route) -> ShardRouter:
        shard_map = ShardMap(cast(MultiRaftCore, self.core))
        self.environment.addresses.report_to(shard_map)
        shard_map.learn(known)
        return ShardRouter(
            cast(MultiRaft, self.multiraft), cast(Environment, self.environment), shard_map, cast(Forwarder, script)
        )


def router_with(script: Script, known: Route | None = None) -> ShardRouter:
    return Place().router(script, known or route())


FRAME = Read(1, 2, 1, 1_000, LINEARIZABLE, msgspec.Raw(encode([Get(0, b"a")])))
