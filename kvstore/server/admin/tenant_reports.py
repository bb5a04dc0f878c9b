"""Exchanges this node's shard sizes and request rates for the cluster-wide usage of every keyspace.

Nodes report to a collector: the reachable member with the lowest id. It needs no election and no stored state, so
limits keep working while the meta group has no leader.

Invariant: usage never falls because a report is missing or incomplete.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Container
from functools import partial

from kvstore.base.errors import KVError, ReplicaStopped
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.meta.member_status import Gossip
from kvstore.server.meta.policy import Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.execution.split_point import record_sizes
from kvstore.server.quotas.overdraft import Overdrafts
from kvstore.server.quotas.tenant_usage import LEASE_BYTES, Ledger, Meters, Report, ShardSize, Smoother, Usage
from kvstore.server.replica.direct_reads import reading
from kvstore.server.replica.replica import Replica
from kvstore.server.router.router import ShardRouter
from kvstore.server.state.shard import ShardState

ROUND_SECONDS = 0.5
FULL_ROUND_SECONDS = 2.0  # for keyspaces without limits, whose usage is only displayed
COLLECTORS_TRIED = 3
FLUSH_SECONDS = 5.0
NEAR_QUOTA_FLUSH_SECONDS = 1.0
RECOUNT_SECONDS = 1.0
SLICE_PAUSE_SECONDS = 0.005


class TenantReports:
    def __init__(
        self, multiraft: MultiRaft, router: ShardRouter, peers: PeerClient, gossip: Gossip, policy: PolicyCache
    ) -> None:
        self.meters = Meters()
        self._multiraft = multiraft
        self._router = router
        self._peers = peers
        self._gossip = gossip
        self._policy = policy
        self._ledger = Ledger()
        self._overdrafts = Overdrafts()
        self._metrics = multiraft.environment.metrics
        self._operations, self._costs, self._bulk, self._timed = Smoother(), Smoother(), Smoother(), Smoother()
        self._reported_at = self._full_at = self._summed_at = self._flushed_at = -math.inf

    def tenants(self) -> dict[int, Tenant]:
        return {} if self._policy.current is None else self._policy.current.tenants

    def quotas(self) -> dict[int, int]:
        return {number: one.quota_bytes for number, one in self.tenants().items() if one.quota_bytes}

    def _rate_limits(self) -> dict[int, int]:
        return {number: one.rate_limit for number, one in self.tenants().items() if one.rate_limit}

    def _members(self) -> list[tuple[str, str]]:
        members = [view.member for view in self._gossip.members()]
        return sorted((one.node, one.address) for one in members if not one.is_gone)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._follow_keyspaces()
            full = loop.time() - self._full_at >= FULL_ROUND_SECONDS
            due = full or self.quotas() or self._rate_limits()
            if due:
                report = self._report(loop.time(), full=full)
                self._learn(report, await self._send(report))
                self._request_flush(loop.time())
            await asyncio.sleep(ROUND_SECONDS)

    def _follow_keyspaces(self) -> None:
        """Keep a meter for each keyspace, and drop the counters of deleted ones."""
        current = {number: self.meters[number] for number in self._router.keyspaces.numbers().values()}
        self.meters.clear()
        self.meters.update(current)
        for meter in current.values():
            meter.latency.begin_round(meter.admitted)
        for counters in self._metrics.keyspace_cost, self._metrics.keyspace_shed:
            for number in sorted(counters.keys() - current.keys()):
                del counters[number]

    def _report(self, now: float, *, full: bool) -> Report:
        if full:
            self._full_at = now
        quotas = self.quotas()
        sizes = [
            _size_of(replica, state)
            for replica in self._multiraft.core.replicas.values()
            if (state := replica.state) is not None and (full or state.descriptor.keyspace in quotas)
        ]
        seconds, self._reported_at = now - self._reported_at, now
        cost, shed = self._metrics.keyspace_cost, self._metrics.keyspace_shed
        operations = {number: (meter.admitted, meter.refused) for number, meter in self.meters.items()}
        costs = {number: (cost.get(number, 0), shed.get(number, 0)) for number in self.meters}
        bulk = {number: (meter.bulk, 0) for number, meter in self.meters.items() if meter.bulk}
        histograms = ((number, meter.latency.histogram) for number, meter in self.meters.items())
        timed = {number: (one.count, round(one.sum * 1e6)) for number, one in histograms if one.sum}
        numbers, watches = self._router.keyspaces.numbers(), self._metrics.gauge("kvstore_keyspace_watches")
        return Report(
            self._multiraft.environment.node,
            sizes,
            self._operations.rates(operations, seconds),
            self._costs.rates(costs, seconds),
            {numbers[name]: int(count) for name, count in watches.items() if count and name in numbers},
            {number: dict(meter.drawn) for number, meter in self.meters.items() if meter.drawn},
            {number: rate for number, (rate, _) in self._bulk.rates(bulk, seconds).items()},
            self._timed.rates(timed, seconds),
        )

    async def _send(self, report: Report) -> dict[int, Usage]:
        """Empty if no collector responds."""
        members = self._members()
        self.meters.equal_share = 1 / max(1, len(members))
        for node, address in members[:COLLECTORS_TRIED]:
            if node == report.node:
                return self._collect(report)
            with contextlib.suppress(KVError):
                return await self._peers.admin(address, calls.tenant_usage(report=report))
        return {}

    def _learn(self, report: Report, totals: dict[int, Usage]) -> None:
        for number, meter in self.meters.items():
            meter.learn(totals.get(number) or Usage(complete=False))
            if number in totals and (reported := report.drawn_by(number)):
                meter.drawn -= Counter(reported)

    def _request_flush(self, now: float) -> None:
        """Only a flush can tell new data from overwrites, or size a delete. Quotas need it soon."""
        due = set()
        for number, quota in self.quotas().items():
            usage = self.meters[number].usage
            near = usage.used_bytes + usage.unflushed_bytes >= quota
            if now - self._flushed_at >= (NEAR_QUOTA_FLUSH_SECONDS if near else FLUSH_SECONDS):
                due.add(number)
        led = (replica.state for replica in self._multiraft.core.replicas.values() if replica.is_leader)
        if due and any(state is not None and state.dirty and state.descriptor.keyspace in due for state in led):
            self._flushed_at = now
            self._multiraft.environment.flush_wanted = True

    # -- on the collector --------------------------------------------------------------------------------------------

    async def on_report(self, *, report: Report) -> dict[int, Usage]:
        return self._collect(report)

    def _collect(self, report: Report) -> dict[int, Usage]:
        now = asyncio.get_running_loop().time()
        self._ledger.add(report, now)
        if now - self._summed_at >= ROUND_SECONDS / 2:  # visits every shard, so not once per node
            self._summed_at = now
            self._ledger.sum_sizes((route.id, route.keyspace) for route in self._router.routes()[2])
        totals = self._ledger.usage_for(report.node, self._rate_limits(), max(1, len(self._members())))
        self._overdrafts.update(report, totals, self.quotas(), now)
        return totals


def _size_of(replica: Replica, state: ShardState) -> ShardSize:
    timers = replica.lease_clock.countdown.queue
    leases = len(timers)
    stored = state.flushed_bytes + leases * LEASE_BYTES  # added here, so that a collector of any version counts it
    pins = 0 if state.history is None else len(state.history.pins)
    counts = leases, state.session_count, pins
    return ShardSize(replica.group, replica.is_leader, stored, state.unflushed_bytes, *counts, timers.is_counted)


class ShardRecount:
    """Corrects the sizes of shards that count towards a quota.

    Each replica divides its size at a split by its own estimate. The errors cancel out on one node, but not between
    leaders on different nodes, and could keep an emptied keyspace over its quota. Flushes count exactly, so one scan is
    enough.

    Invariant: a count is used only if the shard did not change during the scan and has nothing left to flush.
    """

    def __init__(self, multiraft: MultiRaft, keyspaces: Callable[[], Container[int]]) -> None:
        self._multiraft = multiraft
        self._keyspaces = keyspaces
        self._counted: dict[int, int] = {}  # the shard version, for groups that this node has led since their count

    async def run(self) -> None:
        while True:
            await asyncio.sleep(RECOUNT_SECONDS)
            keyspaces = self._keyspaces()
            led = [one for one in self._multiraft.core.replicas.values() if one.is_leader] if keyspaces else []
            self._counted = {one.group: self._counted[one.group] for one in led if one.group in self._counted}
            for replica in led:
                if replica.state is not None and replica.state.descriptor.keyspace in keyspaces:
                    with contextlib.suppress(ReplicaStopped), reading(replica):
                        await self._count(replica, replica.state)

    async def _count(self, replica: Replica, state: ShardState) -> None:
        shard, applied = state.descriptor, state.applied_index

        def unchanged() -> bool:
            return replica.is_leader and replica.state is state and state.applied_index == applied

        if state.dirty or self._counted.get(replica.group) == shard.version:
            return
        total, pause = 0, partial(asyncio.sleep, SLICE_PAUSE_SECONDS)
        async for _, size in record_sizes(self._multiraft.environment.state_store, shard.start, shard.end, pause):
            if not unchanged():
                return
            total += size
        if unchanged() and not self._multiraft.flusher.in_flight:
            state.grow(total - state.flushed_bytes)
            self._counted[replica.group] = shard.version
