"""This node's view of the etcd keyspaces, each of which appears to clients as an etcd cluster."""

import hashlib

from kvstore.base.errors import Forbidden
from kvstore.base.keyspace_patterns import is_pattern
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.request_limits import RequestLimits
from kvstore.server.api.etcd.rpc import Message, RpcError, Status
from kvstore.server.api.etcd.traffic import NodeTraffic, Traffic
from kvstore.server.meta.policy import Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.service.availability import Availability
from kvstore.server.service.denials import NO_GRANT
from kvstore.server.service.principal import Principal

RAFT_TERM = 1
"""Clients reject a node whose term is lower than one they have seen. A node without a replica learns the shard's term
late and forgets it on restart, so only a constant never decreases."""


def _identifier(*parts: object) -> int:
    """Positive even as a signed 64-bit integer."""
    return int.from_bytes(hashlib.sha256("/".join(map(str, parts)).encode()).digest()[:8]) >> 1 or 1


class Keyspace:
    def __init__(
        self,
        availability: Availability,
        name: str,
        number: int,
        cluster_id: int,
        member_id: int,
        traffic: Traffic,
        limits: RequestLimits,
    ) -> None:
        self.name = name
        self.number = number  # 0 if it does not exist
        self.traffic = traffic
        self.limits = limits
        self.shown = availability.shown(number)
        self._availability = availability
        self._cluster_id = cluster_id
        self._member_id = member_id
        self.origin: bytes = self.header(0).SerializeToString()

    def header(self, revision: int) -> Message:
        self.shown.note(revision)
        return pb.ResponseHeader(
            cluster_id=self._cluster_id, member_id=self._member_id, revision=revision, raft_term=RAFT_TERM
        )

    def leader(self) -> str | None:
        return self._availability.leader(self.number)

    def has_leader(self) -> bool:
        return self.leader() is not None


class Directory:
    def __init__(
        self,
        availability: Availability,
        policy: PolicyCache,
        cluster: str,
        node: str,
        traffic: NodeTraffic | None = None,
    ) -> None:
        self._traffic = traffic or NodeTraffic()
        self._availability = availability
        self._policy = policy
        self._cluster = cluster
        self._node = node
        self._keyspaces: dict[str, Keyspace] = {}
        policy.listeners.append(self._keyspaces.clear)  # drops deleted keyspaces and outdated limits

    def member_id(self, node: str) -> int:
        return _identifier("member", self._cluster, node)

    def get(self, name: str) -> Keyspace:
        """A keyspace that is created again has a new cluster ID, because its revisions start again."""
        number = self._availability.keyspaces.numbers().get(name, 0)
        found = self._keyspaces.get(name)
        if found is None or found.number != number:
            cluster_id = _identifier("keyspace", self._cluster, number)
            traffic = self._traffic.of(number, self._availability.keyspaces.numbers().values())
            policy = self._policy.current
            tenant = Tenant() if policy is None else policy.tenants.get(number, Tenant())
            limits = RequestLimits(tenant.max_txn_ops, tenant.max_request_bytes)
            found = self._keyspaces[name] = Keyspace(
                self._availability, name, number, cluster_id, self.member_id(self._node), traffic, limits
            )
        return found

    def has(self, name: str) -> bool:
        """Whether it is an etcd keyspace. Unlike `get`, this remembers nothing, so a client may choose the name."""
        return self._is_etcd(self._availability.keyspaces.numbers().get(name, 0))

    def require(self, name: str) -> Keyspace:
        """Raises RpcError unless it is an etcd keyspace."""
        found = self.get(name)
        if self._is_etcd(found.number):
            return found
        if self._is_behind():
            raise errors.KEYSPACE_UNKNOWN()
        hint = f"create it with `kvctl keyspaces create {name} --kind etcd`"
        raise RpcError(Status.FAILED_PRECONDITION, f"kvstore: there is no etcd keyspace {name}; {hint}")

    def granted_to(self, principal: Principal) -> str:
        """The one etcd keyspace that the principal's grants name. Raises Forbidden or RpcError.

        Invariant: with several candidates none is chosen, so creating a keyspace never redirects a client's writes.
                   For the same reason, a pattern names no candidate.
        """
        numbers = self._availability.keyspaces.numbers()
        names = {grant.keyspace for grant in principal.grants if not is_pattern(grant.keyspace)}
        if not names <= numbers.keys() and self._is_behind():
            raise errors.KEYSPACE_UNKNOWN()
        found = sorted([name for name in names if self._is_etcd(numbers.get(name, 0))])
        if not found:
            raise Forbidden(NO_GRANT)
        if len(found) > 1:
            raise RpcError(
                Status.FAILED_PRECONDITION,
                f"kvstore: the credential has grants on several etcd keyspaces ({', '.join(found)}); "
                "use a credential for one of them, or a listener with --etcd-listen HOST:PORT=KEYSPACE",
            )
        return found[0]

    def _is_etcd(self, number: int) -> bool:
        policy = self._policy.current
        tenant = None if policy is None else policy.tenants.get(number)
        return tenant is not None and tenant.etcd and not tenant.deleted

    def _is_behind(self) -> bool:
        """Whether there may be an etcd keyspace whose name this node has not learned yet."""
        policy, names = self._policy.current, self._availability.keyspaces
        if policy is None or self._policy.behind:
            return True
        return any(map(self._is_etcd, policy.tenants.keys() - names.numbers().values() - names.deleted))
