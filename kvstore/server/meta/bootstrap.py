"""Bootstraps a new cluster, or joins an existing one.

The nodes in --initial-cluster (the founders) poll each other until all respond. If none has a cluster yet, the one with
the lowest name stores the list of names and node ids with a new cluster id, and the others copy it. A node whose id is
missing from an existing list joins as a new member instead.

Invariant: `identity.cluster` is written after the initial state and log of every replica, and no Raft group runs before
           then. After a crash in between, bootstrap starts over with the same list.
Invariant: all founders store the same list, because only the lowest name creates one, and only once.
Invariant: the list alone determines which founders get a replica.
Invariant: no list is created while a founder has had data before (`first_start`).
Invariant: a node enters a cluster only if it requires every protection that the nodes it has asked require.
"""

import asyncio
import logging
import random
from collections.abc import Mapping
from typing import Protocol

import msgspec

from kvstore import __version__
from kvstore.base.errors import DuplicateName, KVError, StartedTooEarly, StartRefused, Unauthenticated, Unavailable
from kvstore.base.ids import DEFAULT_KEYSPACE, DEFAULT_SHARD, META_SHARD, SYSTEM_KEYSPACE, random_id
from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.base.versions import order
from kvstore.server.config.node import NodeConfig
from kvstore.server.config.security import flags_for, lacking, named
from kvstore.server.meta.first_start import founding_obstacle
from kvstore.server.meta.settings import DEFAULTS, meta_voters
from kvstore.storage.protocol import NodeIdentity
from raft import ConfState

logger = logging.getLogger(__name__)

ASK_SECONDS = 1.0
PAUSE_SECONDS = 0.1

Founders = tuple[tuple[str, str, str], ...]  # (name, node id, HOST:PORT), by name


class FoundingState(msgspec.Struct, frozen=True):
    """A node's bootstrap state, as served to the other founders."""

    name: str
    node: str
    cluster: str  # empty until bootstrapped
    founders: Founders
    version: str = ""  # the node's before the cluster exists, then the cluster's; node/older_peers reads any release's
    obstacle: str = ""  # why the node takes no part in a new cluster
    required: tuple[str, ...] | None = None  # protections (node/requirements); None from 0.6


class PeerApi(Protocol):
    """The peer requests that bootstrap needs. They raise Unavailable if there is no reply."""

    async def founding(self, address: str) -> FoundingState: ...
    async def join(self, address: str, *, name: str, node_id: str, own_address: str, labels: Mapping[str, str]) -> str:
        """Register this node and return the cluster id."""


def founding_shards(founders: Founders) -> list[tuple[ShardDescriptor, ConfState]]:
    """Return the two initial shards. Every founder computes the same result, but not all get a replica.

    Replicas are assigned round-robin across both shards. Labels are not known yet, so the spread scheduler later
    separates replicas that share a zone.
    """
    shards = []
    taken = 0  # replicas assigned so far; ids are unique across both shards
    for shard, keyspace, count in (
        (META_SHARD, SYSTEM_KEYSPACE, meta_voters(len(founders))),
        (DEFAULT_SHARD, DEFAULT_KEYSPACE, min(DEFAULTS.replication_factor, len(founders))),
    ):
        places = range(taken, taken + count)
        taken += count
        replicas = tuple(Replica(founders[place % len(founders)][1], 1 + place) for place in places)
        start, end = keyspace_range(keyspace)
        descriptor = ShardDescriptor(
            id=shard, keyspace=keyspace, start=start, end=end, version=1, conf=1, replicas=replicas
        )
        shards.append((descriptor, ConfState(voters=tuple(replica.replica_id for replica in replicas))))
    return shards


class Founding:
    """Determines the cluster of a node that starts with an empty data directory."""

    def __init__(self, config: NodeConfig, identity: NodeIdentity, api: PeerApi, rng: random.Random) -> None:
        self._config = config
        self._identity = identity
        self._api = api
        self._rng = rng
        self.is_waiting = False  # the last attempt could not reach the nodes that it needs

    async def run(self) -> NodeIdentity:
        """Return the identity to store. It lists the founders only if this node is one of them.

        Raises StartRefused after start_timeout_ms, or if the cluster rejects this node.
        """
        config = self._config
        if len(config.initial_cluster) <= 1 and not config.join and (obstacle := founding_obstacle(config)):
            raise StartRefused(obstacle)
        if not config.initial_cluster and not config.join:
            return self._founded(
                ((config.name, self._identity.node, config.advertise_address),), random_id(self._rng), __version__
            )
        if config.initial_cluster and config.initial_cluster[config.name] != config.advertise_address:
            raise StartRefused(
                f"--initial-cluster must contain {config.name}={config.advertise_address}, "
                "this node's own name and address"
            )
        missing = "no answer from the cluster"
        try:
            async with asyncio.timeout(config.start_timeout_ms / 1_000):
                while True:
                    try:
                        identity = await (self._join(config.join) if config.join else self._found())
                        self.is_waiting = False
                        if identity is not None:
                            return identity
                    except Unavailable as error:
                        if error.message != missing:
                            logger.info("waiting for the cluster: %s", error.message)
                        missing, self.is_waiting = error.message, True
                    await asyncio.sleep(PAUSE_SECONDS)
        except TimeoutError:
            raise StartedTooEarly(
                f"could not form or join a cluster within {config.start_timeout_ms // 1_000} s ({missing}); check "
                "that the other nodes are running and the addresses are correct, then restart this node"
            ) from None

    def _refuse_if_weaker(self, peer: FoundingState) -> None:
        if missing := lacking(self._config, peer.required or ()):
            raise StartRefused(
                f"{peer.name} requires {named(missing)}, so a new node must too: give it "
                f"{flags_for(self._config, missing)}"
            )

    def _founded(self, founders: Founders, cluster: str, version: str) -> NodeIdentity:
        return msgspec.structs.replace(self._identity, cluster=cluster, founders=founders, cluster_version=version)

    async def _found(self) -> NodeIdentity | None:
        """Poll the other founders once. Returns None if the list has not been created yet."""
        config = self._config
        others = {name: address for name, address in config.initial_cluster.items() if name != config.name}
        answers = await asyncio.gather(
            *(self._api.founding(address) for address in others.values()), return_exceptions=True
        )
        states: dict[str, FoundingState] = {}
        unreachable: dict[str, str] = {}  # reason, by name
        for name, answer in zip(others, answers, strict=True):
            if isinstance(answer, FoundingState):
                if answer.name != name:
                    raise StartRefused(
                        f"the node at {others[name]} is named {answer.name!r}, not {name!r}: check --initial-cluster"
                    )
                self._refuse_if_weaker(answer)
                states[name] = answer
            elif isinstance(answer, KVError):
                unreachable[name] = answer.message if isinstance(answer, Unauthenticated) else ""
            else:
                raise answer
        for name, state in sorted(states.items()):
            if state.cluster:
                return await self._follow(others[name], state)
        if unreachable:
            names = [f"{name} ({why})" if why else name for name, why in sorted(unreachable.items())]
            raise Unavailable("; ".join(filter(None, (f"waiting for {', '.join(names)}", founding_obstacle(config)))))
        for obstacle in (founding_obstacle(config), *(state.obstacle for state in states.values())):
            if obstacle:  # keep answering the others, and continue once the operator has removed it
                raise Unavailable(obstacle)
        if config.name != min(config.initial_cluster):
            return None  # the lowest name makes the list; read it in the next round
        nodes = {name: state.node for name, state in states.items()} | {config.name: self._identity.node}
        founders = tuple((name, nodes[name], config.initial_cluster[name]) for name in sorted(config.initial_cluster))
        version = min([__version__, *(state.version for state in states.values())], key=order)
        return self._founded(founders, random_id(self._rng), version)

    async def _follow(self, address: str, state: FoundingState) -> NodeIdentity:
        """Enter an existing cluster: as a founder if this node is listed, otherwise by joining."""
        if any(node == self._identity.node for _, node, _ in state.founders):
            return self._founded(state.founders, state.cluster, state.version)
        return await self._join((address,))

    async def _join(self, addresses: tuple[str, ...]) -> NodeIdentity:
        config = self._config
        last = Unavailable("no address to join")
        for address in addresses:
            try:
                self._refuse_if_weaker(await self._api.founding(address))
                cluster = await self._api.join(
                    address,
                    name=config.name,
                    node_id=self._identity.node,
                    own_address=config.advertise_address,
                    labels=config.labels,
                )
            except DuplicateName as error:
                raise StartRefused(f"DUPLICATE_NAME: {error.message}") from None
            except KVError as error:
                last = Unavailable(f"{address}: {error.message}")
                continue
            return msgspec.structs.replace(self._identity, cluster=cluster)
        raise last
