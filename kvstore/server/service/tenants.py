"""Enforces the cluster's role and each keyspace's restore, suspension, alarms and limits, on the receiving node.

Invariant: the router retries none of the codes raised here, so a refused request never reaches a shard.
Invariant: only admitted operations use up the rate limit or an overdraft.
Invariant: renewals, the extensions of claims and the cuts of backups have buckets of their own, so no debt of other
           operations delays them.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence

from kvstore.base.errors import (
    CorruptAlarm,
    KeyspaceRestoring,
    KeyspaceSuspended,
    KVError,
    NoSpaceAlarm,
    NotFound,
    QuotaExceeded,
    RateLimited,
    Unavailable,
)
from kvstore.base.limits import SMALL_FRAME_OPERATIONS
from kvstore.base.rate_limit import TokenBucket
from kvstore.operations import Txn, traits
from kvstore.operations.claims import extends_claim
from kvstore.operations.leases import GrantLease
from kvstore.operations.snapshots import CheckCut, TakeCut
from kvstore.operations.traits import Operation
from kvstore.server.meta.policy import Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.quotas.latency import Sample
from kvstore.server.quotas.quota import pass_quota
from kvstore.server.quotas.tenant_usage import KEYSPACE_LEASES_MAX, Meter, Meters

BURST_SECONDS = 1.0
RETRY_STEP_MS = 50  # few distinct delays, so that REST can reuse rendered refusals
RENEWALS_PER_SECOND_MIN = 1_000  # what a node admits for a keyspace beside its rate limit, however low that is
RENEWALS_PER_LEASE = 2  # added per second: clients renew at a third of the TTL, which is at least 2 s in etcd
CUTS_PER_SECOND = 20  # that a node takes or checks for a keyspace, beside its rate limit
_RESTORING = "a restore or import into the keyspace has not finished"
_CUTS = frozenset({TakeCut, CheckCut})
_CHANGES = traits.kinds_with(lambda row: row.access in ("write", "admin")) - traits.RENEWALS


class Bucket(TokenBucket):
    """Any positive balance admits a frame of any size, so none is starved."""

    __slots__ = ()

    def __init__(self, per_second: int) -> None:
        super().__init__(rate=per_second, burst=per_second * BURST_SECONDS, period=1_000)

    def take(self, cost: int, *, per_second: int, now_ms: int) -> int:
        """Return 0 if admitted, or else the least milliseconds to wait."""
        self.set_rate(per_second, burst=per_second * BURST_SECONDS)
        if self.refill(now_ms) > 0:
            self.level -= cost
            return 0
        return _wait_ms(-self.level, per_second)

    def refund(self, cost: int) -> None:
        self.level += cost  # the balance is capped before it is used


class RateLimit:
    """A keyspace's rate limit on this node, as one balance for small frames and one for bulk frames.

    Each gains its part of the rate, and overflows into the other.

    Invariant: a frame goes into debt only on the balance of its own kind.
    Invariant: bulk work may spend the upper half of what small frames have saved. So a frame of a few dozen keys need
               not wait until one of thousands is paid off.
    """

    __slots__ = ("_bulk", "_now_ms", "_small", "limit")

    def __init__(self, limit: int, now_ms: int) -> None:
        self.limit = limit
        self._small, self._bulk = Bucket(limit), Bucket(limit)
        self._now_ms = now_ms

    def take(self, cost: int, *, share: float, small_part: float, now_ms: int) -> Bucket:
        """Return the balance that has paid, or raise RateLimited. `share` is this node's part of the limit."""
        small, bulk = self._small, self._bulk
        burst = self.limit * share * BURST_SECONDS
        gained = self.limit * share * max(0, now_ms - self._now_ms) / 1_000
        self._now_ms = now_ms
        for_small = min(small.level, burst) + gained * small_part
        for_bulk = min(bulk.level, burst) + gained * (1 - small_part)
        small.level = min(burst, for_small + max(0, for_bulk - burst))
        bulk.level = min(burst, for_bulk + max(0, for_small - burst))

        payer = small if cost <= SMALL_FRAME_OPERATIONS else bulk
        if payer.level <= 0:
            lacking = -payer.level
            if payer is bulk and cost <= burst / 2:
                lacking = min(lacking, cost + burst / 2 - small.level)
            if lacking >= 0:
                message = f"the keyspace is limited to {self.limit:,} operations per second"
                raise RateLimited(message, retry_after_ms=_wait_ms(lacking, self.limit))
            payer = small
        payer.level -= cost
        return payer


def _wait_ms(lacking: float, per_second: int) -> int:
    return RETRY_STEP_MS * max(1, math.ceil(lacking / per_second * 1_000 / RETRY_STEP_MS))


class Tenants:
    def __init__(
        self,
        policy: PolicyCache,
        meters: Meters,
        now_ms: Callable[[], int],
        shed_cost: defaultdict[int, int] | None = None,
    ) -> None:
        self._policy = policy
        self._meters = meters
        self._now_ms = now_ms
        self._limits: dict[int, RateLimit] = {}  # of the keyspaces that have had a rate limit
        self.buckets: dict[int, Bucket] = {}  # likewise: the balance that paid for the latest frame, for its refund
        self._extensions: dict[int, Bucket] = {}  # likewise
        self._renewals: dict[int, Bucket] = {}  # likewise
        self._cuts: dict[int, Bucket] = {}  # likewise
        self._shed_cost = defaultdict(int) if shed_cost is None else shed_cost  # by keyspace

    @classmethod
    def unlimited(cls) -> Tenants:
        return cls(PolicyCache(), Meters(), lambda: 0)

    def admit(
        self, keyspace: int, operations: Sequence[Operation], *, write: bool, unfinished: bool = False
    ) -> Sample | None:
        """Charge the operations to the keyspace, or raise KVError. `unfinished`: they may use a restore in progress.

        Returns a Sample if the request is to be timed.
        """
        tenant = None
        if (policy := self._policy.current) is not None:
            if (policy.site.role != "active" or policy.site.archive) and keyspace != policy.site.locks:
                self._policy.require_serving()
            tenant = policy.tenants.get(keyspace)
        if tenant is not None and (tenant.deleted or (tenant.restoring and not unfinished)):
            if not tenant.deleted:
                raise KeyspaceRestoring(_RESTORING)
            for buckets in (self._limits, self.buckets, self._renewals, self._extensions, self._cuts):
                buckets.pop(keyspace, None)
            raise NotFound("the keyspace was deleted")
        cost = traits.count(operations)
        meter = self._meters.get(keyspace) if tenant is None else self._meters[keyspace]
        if meter is None:  # a frame may name any number: create nothing
            return None
        try:
            if tenant is not None and tenant.suspended:
                raise self._suspended()
            if tenant is not None and write and tenant.alarms:
                _enforce_alarms(tenant, operations)
            if write and meter.usage.leases >= KEYSPACE_LEASES_MAX:
                _refuse_leases(operations)
            if tenant is not None and write and 0 < tenant.quota_bytes <= meter.usage.used_bytes:
                drawn = pass_quota(operations, meter, tenant)
                if tenant.rate_limit:
                    self._limit_rate(keyspace, operations, cost, tenant.rate_limit, meter)
                meter.drawn += drawn
            elif tenant is not None and tenant.rate_limit:
                self._limit_rate(keyspace, operations, cost, tenant.rate_limit, meter)
        except KVError as error:
            meter.refused += cost if error.reason else 0  # a mixed frame comes back in parts
            raise
        meter.admitted += cost
        return next(meter.latency.turns)

    def active(self, keyspace: int) -> Tenant:
        """The keyspace's settings. Raises KVError unless it and the cluster serve clients."""
        policy = self._policy.current or Policy()
        if (policy.site.role != "active" or policy.site.archive) and keyspace != policy.site.locks:
            self._policy.require_serving()
        tenant = policy.tenants.get(keyspace, Tenant())
        if tenant.deleted:
            raise NotFound("the keyspace was deleted")
        if tenant.restoring:
            raise KeyspaceRestoring(_RESTORING)
        if tenant.suspended:
            raise self._suspended()
        return tenant

    @property
    def is_standby(self) -> bool:
        return self._policy.current is not None and self._policy.current.site.role == "standby"

    def _suspended(self) -> KVError:
        if self._policy.behind:
            return Unavailable("the keyspace is suspended, but this node's policy may be outdated; try another node")
        return KeyspaceSuspended("the keyspace is suspended")

    def require_restored(self, keyspace: int) -> None:
        """Raises KeyspaceRestoring."""
        if (self._policy.current or Policy()).tenants.get(keyspace, Tenant()).restoring:
            raise KeyspaceRestoring(_RESTORING)

    def is_etcd(self, keyspace: int) -> bool:
        policy = self._policy.current
        return policy is not None and (tenant := policy.tenants.get(keyspace)) is not None and tenant.etcd

    def max_request_bytes(self, keyspace: int) -> int:
        """0 for a standard keyspace."""
        policy = self._policy.current
        if policy is None or (tenant := policy.tenants.get(keyspace)) is None or not tenant.etcd:
            return 0
        return tenant.max_request_bytes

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
                self._shed_cost[keyspace] += 1
                raise

    def _limit_rate(self, keyspace: int, operations: Sequence[Operation], count: int, limit: int, meter: Meter) -> None:
        try:
            if traits.RENEWALS.issuperset(map(type, operations)):
                allowance = max(limit, RENEWALS_PER_SECOND_MIN) + RENEWALS_PER_LEASE * meter.usage.leases
                self._charge_beside(self._renewals, keyspace, count, allowance, "renewals")
            elif _CUTS.issuperset(map(type, operations)):
                self._charge_beside(self._cuts, keyspace, count, CUTS_PER_SECOND, "cuts")
            elif extends_claim(operations[0]) and all(map(extends_claim, operations)):
                allowance = max(limit, RENEWALS_PER_SECOND_MIN)
                self._charge_beside(self._extensions, keyspace, len(operations), allowance, "extensions of claims")
            else:
                self._charge(keyspace, count, limit, meter)
        except RateLimited as error:
            self._shed_cost[keyspace] += traits.cost(operations)
            if Txn in map(type, operations):  # a client of 0.6 sends extensions together with other writes
                raise traits.over_limit(operations, lambda one: not extends_claim(one), error) or error from None
            raise

    def _charge_beside(self, buckets: dict[int, Bucket], keyspace: int, count: int, allowance: int, what: str) -> None:
        if (bucket := buckets.get(keyspace)) is None:
            bucket = buckets[keyspace] = Bucket(allowance)
        if wait_ms := bucket.take(count, per_second=allowance, now_ms=self._now_ms()):
            raise RateLimited(f"the keyspace is limited to {allowance:,} {what} per second", retry_after_ms=wait_ms)

    def _charge(self, keyspace: int, cost: int, limit: int, meter: Meter) -> None:
        now_ms = self._now_ms()
        rate_limit = self._limits.get(keyspace)
        if rate_limit is None or rate_limit.limit != limit:
            rate_limit = self._limits[keyspace] = RateLimit(limit, now_ms)
        if cost > SMALL_FRAME_OPERATIONS:
            meter.bulk += cost
        share = meter.usage.share or self._meters.equal_share
        self.buckets[keyspace] = rate_limit.take(cost, share=share, small_part=meter.usage.small_part, now_ms=now_ms)


def _enforce_alarms(tenant: Tenant, operations: Sequence[Operation]) -> None:
    """Neither alarm stops renewals or the pins of a backup."""
    if any(alarm.kind == "CORRUPT" for alarm in tenant.alarms):
        corrupt = CorruptAlarm("the keyspace has a CORRUPT alarm")
        error = traits.over_limit(operations, lambda one: type(one) in _CHANGES, corrupt)
    else:
        error = traits.over_limit(operations, traits.adds_data, NoSpaceAlarm("the keyspace has a NOSPACE alarm"))
    if error:
        raise error


def _refuse_leases(operations: Sequence[Operation]) -> None:
    limit = QuotaExceeded(f"the keyspace has reached its limit of {KEYSPACE_LEASES_MAX:,} leases")
    if error := traits.over_limit(operations, lambda one: type(one) is GrantLease, limit):
        raise error
