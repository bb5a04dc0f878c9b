"""Whether an etcd keyspace has a leader and serves reads, as seen from this node.

Invariant: nothing here returns a tenant's data, so health checks may use it without credentials.
"""

from __future__ import annotations

from kvstore.base.errors import KVError
from kvstore.base.etcd_operations import Describe, Described
from kvstore.base.shards import ReplicaRole
from kvstore.router.router import ShardRouter

PROBE_TIMEOUT_MS = 1_000


class Availability:
    def __init__(self, router: ShardRouter) -> None:
        self.keyspaces = router.keyspaces
        self._router = router
        self._shards: dict[int, int] = {}  # by keyspace number

    def leader(self, keyspace: int) -> str | None:
        """The name of the node that leads the keyspace's only shard."""
        if keyspace not in self._shards:
            self._shards = {route.keyspace: route.id for route in self._router.routes()[2]}
        if (route := self._router.route_of(self._shards.get(keyspace, 0))) is None:
            self._shards.pop(keyspace, None)
            return None
        # A route names the last leader until the term rises, which it does not without a quorum.
        replica = self._router.replica(route.id)
        if replica is not None and not replica.failed:
            return None if replica.leader_node is None else route.leader
        alive = dict(self._router.routing().nodes)
        voters = [name in alive for name, _, role in route.replicas if role == ReplicaRole.VOTER]
        return route.leader if route.leader in alive and 2 * sum(voters) > len(voters) else None

    async def can_read(self, keyspace: str) -> bool:
        """Whether a linearizable read succeeds."""
        try:
            (result,), _, _ = await self._router.query(keyspace, [Describe(0)], timeout_ms=PROBE_TIMEOUT_MS)
        except KVError:
            return False
        return isinstance(result, Described)
