"""Enforces each keyspace's suspension, storage quota and rate limit on the node that received the request.

Invariant: the router retries none of the codes raised here, so a refused request never reaches a shard.
Invariant: only admitted operations use up the rate limit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from kvstore.admin.tenant_usage import Meter, Meters
from kvstore.base.errors import KeyspaceSuspended, KVError, NotFound, QuotaExceeded, RateLimited, TooLarge
from kvstore.meta.policy import Tenant
from kvstore.meta.policy_cache import PolicyCache
from kvstore.operations import Batch, Cas, Incr, Mutation, Put, ReadOperation, Restore, TimedRestore, Txn
from kvstore.operations.etcd import NestedTxn, Remove, Update, has_updates
from kvstore.operations.imports import Import
from kvstore.operations.leases import GrantLease

BURST_SECONDS = 1.0
RETRY_STEP_MS = 50  # few distinct delays, so that REST can reuse rendered refusals
_COMPOUND = frozenset({Batch, Restore, TimedRestore, Import, Txn, NestedTxn})


class Bucket:
    """A token bucket that can go into debt. Any positive balance admits a batch of any size, so none is starved."""

    __slots__ = ("_at_ms", "_tokens", "limit")

    def __init__(self, limit: int, now_ms: int) -> None:
        self.limit = limit
        self._tokens = limit * BURST_SECONDS
        self._at_ms = now_ms

    def take(self, cost: int, *, share: float, now_ms: int) -> int:
        """Return 0 if admitted, or else the least milliseconds to wait. `share` is this node's part of the limit."""
        rate = self.limit * share
        self._tokens = min(rate * BURST_SECONDS, self._tokens + rate * (now_ms - self._at_ms) / 1_000)
        self._at_ms = now_ms
        if self._tokens > 0:
            self._tokens -= cost
            return 0
        return RETRY_STEP_MS * max(1, math.ceil(-self._tokens / self.limit * 1_000 / RETRY_STEP_MS))

    def refund(self, cost: int) -> None:
        self._tokens += cost  # `take` caps the balance before it uses it


class Tenants:
    def __init__(self, policy: PolicyCache, meters: Meters, now_ms: Callable[[], int]) -> None:
        self._policy = policy
        self._meters = meters
        self._now_ms = now_ms
        self.buckets: dict[int, Bucket] = {}  # of the keyspaces that have had a rate limit

    @classmethod
    def unlimited(cls) -> Tenants:
        return cls(PolicyCache(), Meters(), lambda: 0)

    def admit(self, keyspace: int, operations: Sequence[Mutation | ReadOperation], *, write: bool) -> None:
        """Charge the operations to the keyspace, or raise KVError."""
        policy = self._policy.current
        tenant = None if policy is None else policy.tenants.get(keyspace)
        if tenant is not None and tenant.deleted:
            self.buckets.pop(keyspace, None)
            raise NotFound("the keyspace was deleted")
        cost = _cost(operations)
        if tenant is None:
            if (known := self._meters.get(keyspace)) is not None:  # a frame may name any number: create nothing
                known.admitted += cost
            return
        meter = self._meters[keyspace]
        try:
            if tenant.suspended:
                raise KeyspaceSuspended("the keyspace is suspended")
            if write and 0 < tenant.quota_bytes <= meter.usage.used_bytes:
                _require_deletes(operations, tenant)
            if tenant.rate_limit:
                self._charge(keyspace, cost, tenant.rate_limit, meter)
        except KVError as error:
            meter.refused += cost if error.reason else 0  # a mixed frame comes back in parts
            raise
        meter.admitted += cost

    def active(self, keyspace: int) -> Tenant:
        """The keyspace's settings. Raises KVError if it is deleted or suspended."""
        policy = self._policy.current
        tenant = Tenant() if policy is None else policy.tenants.get(keyspace, Tenant())
        if tenant.deleted:
            raise NotFound("the keyspace was deleted")
        if tenant.suspended:
            raise KeyspaceSuspended("the keyspace is suspended")
        return tenant

    def is_etcd(self, keyspace: int) -> bool:
        policy = self._policy.current
        return policy is not None and (tenant := policy.tenants.get(keyspace)) is not None and tenant.etcd

    def shed(self, keyspace: int) -> None:
        """Raise RateLimited if `admit` would for one operation, without charging anything."""
        policy = self._policy.current
        tenant = None if policy is None else policy.tenants.get(keyspace)
        if tenant is not None and tenant.rate_limit and not (tenant.suspended or tenant.deleted):
            meter = self._meters[keyspace]
            try:
                self._charge(keyspace, 0, tenant.rate_limit, meter)
            except RateLimited:
                meter.refused += 1
                raise

    def _charge(self, keyspace: int, cost: int, limit: int, meter: Meter) -> None:
        now_ms = self._now_ms()
        bucket = self.buckets.get(keyspace)
        if bucket is None or bucket.limit != limit:
            bucket = self.buckets[keyspace] = Bucket(limit, now_ms)
        if wait_ms := bucket.take(cost, share=meter.usage.share or self._meters.equal_share, now_ms=now_ms):
            raise RateLimited(f"the keyspace is limited to {limit:,} operations per second", retry_after_ms=wait_ms)


def _cost(operations: Sequence[Mutation | ReadOperation]) -> int:
    if _COMPOUND.isdisjoint(map(type, operations)):
        return len(operations)
    return sum(max(1, _size(one)) for one in operations)


def _size(operation: Mutation | ReadOperation | Update | Remove) -> int:
    match operation:
        case Batch():
            return len(operation.operations)
        case Restore():
            return len(operation.records)
        case Txn():
            return max(len(operation.conditions), len(operation.then), len(operation.otherwise))
        case NestedTxn():
            then, otherwise = sum(map(_size, operation.then)), sum(map(_size, operation.otherwise))
            return max(1, len(operation.conditions), then, otherwise)
        case _:
            return 1


def _stores_data(operation: Mutation | ReadOperation) -> bool:
    if isinstance(operation, Batch):
        return any(map(_stores_data, operation.operations))
    if isinstance(operation, NestedTxn):
        return has_updates(operation)
    if isinstance(operation, Txn):
        return any(map(_stores_data, operation.then + operation.otherwise))
    return isinstance(operation, Put | Restore | Incr | GrantLease) or (
        isinstance(operation, Cas) and operation.value is not None
    )


def _require_deletes(operations: Sequence[Mutation | ReadOperation], tenant: Tenant) -> None:
    storing = sum(map(_stores_data, operations))
    if storing == len(operations):
        raise QuotaExceeded(f"the keyspace has reached its quota of {tenant.quota_bytes:,} bytes")
    if storing:
        # Clients put unrelated calls into one frame. All versions divide it on TOO_LARGE, which lets the deletes pass.
        raise TooLarge("the keyspace has reached its quota; send deletes in a frame of their own")
