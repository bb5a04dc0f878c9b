"""Changes a keyspace's settings and alarms, and describes its settings and usage for the API and the metrics."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import cast

from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.documents.fields import warned
from kvstore.base.errors import Conflict, Invalid, NotFound, Overloaded, Timeout, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.policy_document import FIXED_SETTINGS
from kvstore.base.rate_limit import Throttle
from kvstore.base.versions import Feature
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.peers import calls
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.admin.tenant_reports import TenantReports
from kvstore.server.meta.keyspaces import numbers_of, read_keyspaces
from kvstore.server.meta.policy import Alarm, AlarmKind, Policy, Tenant
from kvstore.server.meta.policy_edits import restrictions, with_settings
from kvstore.server.metrics import Histogram
from kvstore.server.quotas.overdraft import used_parts
from kvstore.server.quotas.tenant_usage import Meter
from kvstore.server.replica.environment import Environment

ALARMS_MAX = 32  # per keyspace
ALARM_RAISES_PER_SECOND = 1  # per keyspace, because every node syncs each policy change to disk
ALARM_RAISES_BURST = 50

_METRICS: Mapping[str, Callable[[Tenant, Meter], float]] = {
    "kvstore_keyspace_used_bytes": lambda _, meter: meter.usage.used_bytes,
    "kvstore_keyspace_quota_bytes": lambda tenant, _: tenant.quota_bytes,
    "kvstore_keyspace_overdraft_used_ratio": lambda tenant, meter: max(
        used_parts(meter.usage, tenant.quota_bytes).values()
    ),
    "kvstore_keyspace_rate_limit": lambda tenant, _: tenant.rate_limit,
    "kvstore_keyspace_alarms": lambda tenant, _: len(tenant.alarms),
    "kvstore_keyspace_admitted_operations": lambda _, meter: meter.admitted,
    "kvstore_keyspace_refused_operations": lambda _, meter: meter.refused,
    "kvstore_keyspace_leases": lambda _, meter: meter.usage.leases,
    "kvstore_keyspace_sessions": lambda _, meter: meter.usage.sessions,
    "kvstore_keyspace_pins": lambda _, meter: meter.usage.pins,
}


class TenantAdmin:
    """Implements `service.protocol.TenantActions`."""

    def __init__(
        self,
        environment: Environment,
        node: NodeAccess,
        policy: PolicyAdmin,
        reports: TenantReports,
        numbers: Callable[[], Mapping[str, int]],
    ) -> None:
        self.reports = reports
        self._environment = environment
        self._node = node
        self._policy = policy
        self._numbers = numbers
        self._alarm_raises = Throttle(per_second=ALARM_RAISES_PER_SECOND, burst=ALARM_RAISES_BURST)
        self.handlers = [
            calls.set_alarm.handled_by(self._set_alarm_here),
            calls.set_tenant.handled_by(self._update_here),
            calls.tenant_usage.handled_by(reports.on_report),
        ]
        metrics = environment.metrics
        for name, value in _METRICS.items():
            metrics.add_gauge(name, partial(self._by_keyspace, value))
        metrics.add_gauge("kvstore_keyspace_cost", partial(self._by_name, metrics.keyspace_cost))
        metrics.add_gauge("kvstore_keyspace_shed_cost", partial(self._by_name, metrics.keyspace_shed))
        metrics.keyspace_seconds = self._latencies

    def describe(self, number: int) -> documents.KeyspaceUsage:
        tenant, meter = self._lookup(number)
        return {
            **_settings(tenant),
            "alarms": sorted({alarm.kind for alarm in tenant.alarms}),
            "used_bytes": meter.usage.used_bytes,
            "overdrafts_used_up": [
                work for work, part in used_parts(meter.usage, tenant.quota_bytes).items() if part >= 1
            ],
            "operations_per_second": round(meter.usage.admitted_rate, 1),
            "refused_per_second": round(meter.usage.refused_rate, 1),
            "cost_per_second": round(meter.usage.cost_rate, 1),
            "shed_per_second": round(meter.usage.shed_rate, 1),
            "latency_ms": None if (latency_ms := meter.usage.latency_ms) is None else round(latency_ms, 2),
            "leases": meter.usage.leases,
            "watches": meter.usage.watches,
            "sessions": meter.usage.sessions,
            "pins": meter.usage.pins,
        }

    async def update(self, name: str, changes: Mapping[str, int]) -> documents.KeyspaceLimits:
        if "restored_copy" in changes:
            self._environment.cluster_version.require(Feature.RESTORED_COPIES)
        try:
            return await self._node.at_leader(META_SHARD, calls.set_tenant(name=name, changes=dict(changes)))
        except Unavailable as error:  # also stands for a lost response
            raise Timeout(f"{error.message}; the change may have been applied") from None

    async def _update_here(self, *, name: str, changes: dict[str, int]) -> documents.KeyspaceLimits:
        if changes.keys() & FIXED_SETTINGS:
            raise Invalid("kind and long_keys are fixed when a keyspace is created")
        number, old, disarm = 0, Tenant(), changes.pop("disarm", False)
        is_copy = changes.pop("restored_copy", None)

        def edit(policy: Policy) -> Policy:
            nonlocal number, old
            state = self._node.led(META_SHARD).state
            assert state is not None
            number = numbers_of(read_keyspaces(state)).get(name, 0)
            old = policy.tenants.get(number, Tenant())
            if not number or old.deleted:
                raise NotFound(f"there is no keyspace {name!r}")
            new = with_settings(name, replace(old, alarms=()) if disarm else old, changes)
            if is_copy is not None:
                if old.restoring and not is_copy:  # repeating the restore would mark it again
                    raise Conflict(f"a restore into keyspace {name} has not finished; declare it live afterwards")
                new = replace(new, restored_copy=bool(is_copy))
            tenants = {**policy.tenants, number: new}
            return replace(policy, tenants={key: one for key, one in tenants.items() if one != Tenant()})

        policy = await self._policy.change(edit)
        new = policy.tenants.get(number, Tenant())
        effects = [*restrictions(name, old, new), *_exceeded(name, old, new, self.reports.meters[number])]
        answer: dict[str, object] = {"name": name, "number": number, **_settings(new), **warned(effects)}
        if new.restored_copy:
            answer["restored_copy"] = True
        return cast(documents.KeyspaceLimits, answer)

    def alarms(self, number: int) -> tuple[Alarm, ...]:
        return self.reports.tenants().get(number, Tenant()).alarms

    async def set_alarm(self, number: int, alarm: Alarm, *, raised: bool) -> bool:
        call = calls.set_alarm(number=number, member=alarm.member, kind=alarm.kind, raised=raised)
        try:
            changed = (await self._node.at_leader(META_SHARD, call)).changed
            await self._policy.refresh()  # the caller's next request must see it, even if the notification was lost
        except Unavailable as error:  # also stands for a lost response
            raise Timeout(f"{error.message}; the change may have been applied") from None
        return changed

    async def _set_alarm_here(self, *, number: int, member: int, kind: AlarmKind, raised: bool) -> calls.AlarmSet:
        alarm = Alarm(member, kind)

        def edit(policy: Policy) -> Policy:
            old = policy.tenants.get(number, Tenant())
            if old.deleted or not old.etcd:
                raise NotFound("there is no such etcd keyspace")
            alarms = tuple(sorted({*old.alarms, alarm} if raised else set(old.alarms) - {alarm}))
            if len(alarms) > ALARMS_MAX:
                raise Invalid(f"a keyspace can have at most {ALARMS_MAX} alarms")
            return replace(policy, tenants={**policy.tenants, number: replace(old, alarms=alarms)})

        current = await self._policy.refresh()
        if edit(current) == current:
            return calls.AlarmSet(changed=False)
        if raised and not self._alarm_raises.allows(str(number), self._environment.clock.boot_ms()):
            raise Overloaded("too many alarms were raised in this keyspace", retry_after_ms=1_000)
        await self._policy.change(edit)
        return calls.AlarmSet(changed=True)

    def _lookup(self, number: int) -> tuple[Tenant, Meter]:
        return self.reports.tenants().get(number, Tenant()), self.reports.meters[number]

    def _latencies(self) -> dict[str, Histogram]:
        """Only of the keyspaces that this node has served."""
        every = ((name, self.reports.meters[number].latency.histogram) for name, number in self._numbers().items())
        return {name: histogram for name, histogram in every if histogram.count}

    def _by_name(self, counters: Mapping[int, int]) -> dict[str, float]:
        return {name: counters.get(number, 0) for name, number in self._numbers().items()}

    def _by_keyspace(self, value: Callable[[Tenant, Meter], float]) -> dict[str, float]:
        return {name: value(*self._lookup(number)) for name, number in self._numbers().items()}


def _exceeded(name: str, old: Tenant, new: Tenant, meter: Meter) -> Iterator[str]:
    """The new limits that the keyspace has already reached."""
    used, rate = meter.usage.used_bytes, meter.usage.admitted_rate
    if new.quota_bytes != old.quota_bytes and 0 < new.quota_bytes <= used:
        yield f"keyspace {name} holds {used:,} bytes, which fills the quota, so writes that add data are refused"
    if new.rate_limit != old.rate_limit and 0 < new.rate_limit < rate:
        yield f"keyspace {name} serves {rate:,.0f} operations per second, so those beyond the new limit are refused"


def _settings(tenant: Tenant) -> documents.KeyspaceSettings:
    settings: documents.KeyspaceSettings = {
        "quota_bytes": tenant.quota_bytes,
        "rate_limit": tenant.rate_limit,
        "suspended": tenant.suspended,
        "history_seconds": tenant.history_seconds,
        "history_bytes": tenant.history_bytes,
        "long_keys": tenant.long_keys,
        "kind": tenant.kind,
    }
    if tenant.etcd:
        settings["max_txn_ops"], settings["max_request_bytes"] = tenant.max_txn_ops, tenant.max_request_bytes
    return settings
