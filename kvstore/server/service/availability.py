"""Whether an etcd keyspace has a leader and serves reads, as seen from this node.

Invariant: nothing here returns a tenant's data, so health checks may use it without credentials.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from kvstore.base.errors import KVError
from kvstore.base.shards import ReplicaRole, Route
from kvstore.operations.etcd import Describe, Described
from kvstore.server.replica.replica import Replica
from kvstore.server.router.router import ShardRouter

PROBE_TIMEOUT_MS = 1_000
PROBE_SECONDS = 1.0  # between the reads of a replica that is cut off


class ReplicaStatus(NamedTuple):
    nodes: dict[str, str]  # the names of those that have a replica, by id
    is_learner: bool
    leaders_seen: int
    commit_index: int
    applied_index: int
    revision: int
    compacted_revision: int
    size: int  # of data and history


class Shown:
    """The highest revision of one keyspace that this node has learned for a response, over all listeners."""

    __slots__ = ("revision",)

    def __init__(self) -> None:
        self.revision = 0

    def note(self, revision: int) -> None:
        self.revision = max(self.revision, revision)


class Availability:
    def __init__(self, router: ShardRouter, peer_alive: Callable[[str], bool]) -> None:
        """`peer_alive` takes the id of a node that shares a group with this one."""
        self.keyspaces = router.keyspaces
        self._router = router
        self._peer_alive = peer_alive
        self._shards: dict[int, int] = {}  # by keyspace number
        self._probes: dict[int, asyncio.Task[None]] = {}  # likewise
        self._shown: dict[int, Shown] = {}  # likewise
        self._detours: set[int] = set()  # the keyspaces whose last probe succeeded

    async def close(self) -> None:
        probes = list(self._probes.values())
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)

    def stall(self) -> str:
        """Why this node's disk makes it unfit to serve, or ""."""
        return self._router.environment.health.own_stall()

    def route(self, keyspace: int) -> Route | None:
        """The keyspace's only shard."""
        if keyspace not in self._shards:
            self._shards = {route.keyspace: route.id for route in self._router.routes()[2]}
        if (route := self._router.route_of(self._shards.get(keyspace, 0))) is None:
            self._shards.pop(keyspace, None)
        return route

    def _replica(self, keyspace: int) -> Replica | None:
        """This node's replica of the keyspace's only shard, if it has one that runs."""
        route = self.route(keyspace)
        replica = None if route is None else self._router.replica(route.id)
        return None if replica is None or replica.failed else replica

    def applied_revision(self, keyspace: int) -> int | None:
        """The revision of this node's replica of the keyspace's only shard, if it has one."""
        replica = self._replica(keyspace)
        return None if replica is None or replica.state is None else replica.state.revision

    def trails(self, keyspace: int, index: int) -> bool:
        """Whether this node has a replica that has not applied the log up to this index."""
        replica = self._replica(keyspace)
        return replica is not None and replica.state is not None and replica.state.applied_index < index

    def shown(self, keyspace: int) -> Shown:
        """Adding a keyspace drops the deleted ones."""
        if keyspace not in self._shown:
            self._shown = {one: shown for one, shown in self._shown.items() if one not in self.keyspaces.deleted}
            self._shown[keyspace] = Shown()
        return self._shown[keyspace]

    def replica_status(self, keyspace: int) -> ReplicaStatus | None:
        if (replica := self._replica(keyspace)) is None or (state := replica.state) is None:
            return None
        return ReplicaStatus(
            nodes={one.node: self._router.environment.name_of(one.node) for one in state.descriptor.replicas},
            is_learner=replica.role_name == "learner",
            leaders_seen=replica.leaders_seen,
            commit_index=replica.raw.commit,
            applied_index=state.applied_index,
            revision=state.revision,
            compacted_revision=0 if state.history is None else state.history.compacted_revision,
            size=state.data_bytes + (0 if state.history is None else state.history.size),
        )

    def leader(self, keyspace: int) -> str | None:
        """The name of the node that leads the keyspace's only shard."""
        if (route := self.route(keyspace)) is None:
            return None
        # A route names the last leader until the term rises, which it does not without a quorum.
        replica = self._router.replica(route.id)
        if replica is not None and not replica.failed:
            if self._hears_leader(replica):
                return route.leader
            if keyspace not in self._probes:
                self._probes[keyspace] = asyncio.get_running_loop().create_task(self._probe(keyspace))
            return route.leader if keyspace in self._detours else None
        alive = dict(self._router.routing().nodes)
        voters = [name in alive for name, _, role in route.replicas if role == ReplicaRole.VOTER]
        return route.leader if route.leader in alive and 2 * sum(voters) > len(voters) else None

    def _hears_leader(self, replica: Replica) -> bool:
        """A follower that sees no quorum postpones its campaign, and so still names its last leader."""
        node = replica.leader_node
        return node is not None and (replica.is_leader or self._peer_alive(node))

    async def _probe(self, keyspace: int) -> None:
        """A node whose Raft connections are blocked may still forward requests, and then says that it is ready."""
        try:
            while (replica := self._replica(keyspace)) is not None and not self._hears_leader(replica):
                if await self.can_read(self.keyspaces.name(keyspace)):
                    self._detours.add(keyspace)
                elif keyspace not in self._detours:
                    return
                else:
                    self._detours.discard(keyspace)
                await asyncio.sleep(PROBE_SECONDS)
        finally:
            self._detours.discard(keyspace)
            del self._probes[keyspace]

    async def can_read(self, keyspace: str) -> bool:
        """Whether a linearizable read succeeds."""
        return await self.describe(keyspace) is not None

    async def describe(self, keyspace: str) -> Described | None:
        """The result of a linearizable read, unless that fails."""
        number = self.keyspaces.numbers().get(keyspace, 0)
        timeout_ms = int(PROBE_TIMEOUT_MS * self._router.environment.config.timeout_scale)
        try:
            (result,), _, _ = await self._router.query(keyspace, [Describe(0)], timeout_ms=timeout_ms)
        except KVError:
            return None
        if not isinstance(result, Described):
            return None
        self.shown(number).note(result.revision)
        return result
