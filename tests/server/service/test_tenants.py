"""Tenant limits and the usage ledger, on a simulated clock."""

import contextlib

import pytest
from msgspec.structs import replace

from kvstore.base.errors import KeyspaceSuspended, NotFound, QuotaExceeded, RateLimited, TooLarge
from kvstore.operations import Batch, Cas, DeleteRange, Get, Restore
from kvstore.operations.etcd import CompactTo, NestedTxn, Range, Remove, Update
from kvstore.operations.leases import GrantLease, RenewLease, RevokeLease
from kvstore.operations.snapshots import CheckCut, RenewSnapshot, TakeCut, TakeSnapshot
from kvstore.server.meta.policy import Tenant
from kvstore.server.quotas.tenant_usage import KEYSPACE_LEASES_MAX, Ledger, Report, ShardSize
from kvstore.server.router.attempts import may_retry
from kvstore.server.service.tenants import CUTS_PER_SECOND, RENEWALS_PER_SECOND_MIN
from tests.server.service.tenants import DELETE, PUT, Edge


@pytest.mark.parametrize("per_tick", [(10, 0, 0), (10, 10, 10), (10, 2, 1)])
def test_the_rate_limit_holds_however_the_load_is_spread(per_tick):
    ledger, admitted = Ledger(), 0
    ledger.sum_sizes([(2, 1)])
    for node, count in enumerate(per_tick):
        ledger.add(Report(str(node), [], {1: (0, count * 100)}), 0)
    for node, count in enumerate(per_tick):
        edge = Edge(Tenant(rate_limit=100))
        edge.meter.usage = ledger.usage_for(str(node), {1: 100}, 3)[1]
        assert edge.meter.usage.share > 0
        for now_ms in range(0, 10_000, 10):
            edge.now_ms = now_ms
            for _ in range(count):
                with contextlib.suppress(RateLimited):
                    edge.write(PUT)
        admitted += edge.meter.admitted
    assert admitted == pytest.approx(1_100, abs=10)  # ten seconds and the burst


def test_a_batch_larger_than_the_limit_is_admitted_and_paid_off():
    edge, batch = Edge(Tenant(rate_limit=10)), Batch(0, [PUT] * 50)
    edge.write(batch)
    with pytest.raises(RateLimited) as caught:
        edge.write(batch)
    assert caught.value.retry_after_ms == 4_000
    edge.now_ms = 4_001
    edge.write(batch)
    assert (edge.meter.admitted, edge.meter.refused) == (100, 50)


def test_only_reads_and_deletes_pass_over_quota():
    edge, conditional = Edge(Tenant(quota_bytes=5)), Cas(0, b"k", None, 1)
    edge.meter.usage.used_bytes = 5
    edge.write(DELETE, conditional, DeleteRange(0, b"", b""), Batch(0, [DELETE, conditional, Get(0, b"k")]))
    edge.tenants.admit(1, [Get(0, b"k")], write=False)
    for operation in (PUT, Cas(0, b"k", b"", 1), Batch(0, [DELETE, PUT]), Restore(0, b"", 1, [])):
        with pytest.raises(QuotaExceeded):
            edge.write(operation)


def test_a_deleted_keyspace_is_not_found():
    with pytest.raises(NotFound):
        Edge(Tenant(suspended=True, deleted=True)).write(DELETE)


@pytest.mark.parametrize("kind", [RateLimited, QuotaExceeded, KeyspaceSuspended, NotFound, TooLarge])
def test_the_router_never_retries_a_refusal(kind):
    assert not may_retry(kind.code, definite=True, repeatable=True)


def test_each_current_shard_counts_once():
    ledger = Ledger()
    ledger.add(Report("a", [ShardSize(2, True, 100, 0), ShardSize(3, True, -10, 0), ShardSize(4, True, 7, 0)], {}), 0)
    ledger.add(Report("b", [ShardSize(2, False, 50, 0)], {}), 1)
    ledger.sum_sizes([(2, 1), (3, 1), (5, 2)])
    usage = ledger.usage_for("a", {}, 2)
    assert (usage[1].used_bytes, usage[1].complete, usage[2].complete) == (90, True, False)


def test_nested_transactions_are_charged_and_classified_at_every_depth():
    def nested(*steps):
        return NestedTxn(0, [], [], [NestedTxn(0, [], list(steps))])

    edge = Edge(Tenant(quota_bytes=5))
    edge.meter.usage = replace(edge.meter.usage, used_bytes=5)
    remove, compact, update = nested(Remove(b"", b"")), CompactTo(0, 1), nested(Update(b"k", None))
    edge.write(remove, compact)
    edge.tenants.admit(1, [nested(*[Range(0, b"", b"")] * 10)], write=False)
    assert edge.meter.admitted == 12
    with pytest.raises(QuotaExceeded):
        edge.write(update)


def test_renewals_pass_a_rate_limit_in_debt_up_to_an_allowance_of_their_own():
    edge, renewal = Edge(Tenant(rate_limit=10)), RenewLease(0, 7)
    edge.write(Batch(0, [PUT] * 1_000))
    edge.write(*[PUT] * 16)
    edge.tenants.admit(1, [RenewSnapshot(0, b"", b"", 1_000, "token")], write=False)
    with pytest.raises(RateLimited):
        edge.write(renewal, PUT)
    for _ in range(RENEWALS_PER_SECOND_MIN - 1):
        edge.write(renewal)
    with pytest.raises(RateLimited, match="renewals"):
        edge.write(renewal)
    edge.now_ms = 10
    edge.write(renewal)


def test_the_cuts_of_backups_pass_a_rate_limit_in_debt_up_to_an_allowance_of_their_own():
    edge, cut = Edge(Tenant(rate_limit=10)), TakeCut(0, b"", b"", 1_000)
    edge.write(Batch(0, [PUT] * 1_000))
    edge.write(*[PUT] * 16)
    for others in ([TakeSnapshot(0, b"", b"", 1_000)], [cut, Get(0, b"k")]):
        with pytest.raises(RateLimited, match="operations"):
            edge.tenants.admit(1, others, write=False)
    for one in [cut, CheckCut(0, b"", b"", 0, "token")] * (CUTS_PER_SECOND // 2):
        edge.tenants.admit(1, [one], write=False)
    with pytest.raises(RateLimited, match="cuts"):
        edge.tenants.admit(1, [cut], write=False)


def test_renewals_do_not_use_up_the_rate_limit():
    edge = Edge(Tenant(rate_limit=10))
    edge.write(*[RenewLease(0, 7)] * 500)
    for _ in range(10):
        edge.write(PUT)
    assert edge.meter.refused == 0


def test_the_allowance_for_renewals_grows_with_the_leases():
    edge = Edge(Tenant(rate_limit=10))
    edge.meter.usage.leases = 40_000
    for _ in range(80):
        edge.write(*[RenewLease(0, 7)] * 1_000)
    assert edge.meter.admitted == 80_000


def test_at_the_limit_of_leases_only_grants_are_refused():
    edge, grant = Edge(Tenant()), GrantLease(0, 8, 1_000)
    edge.meter.usage.leases = KEYSPACE_LEASES_MAX
    edge.write(PUT, RenewLease(0, 7), RevokeLease(0, 7))
    with pytest.raises(QuotaExceeded, match="leases"):
        edge.write(grant)
    with pytest.raises(TooLarge):
        edge.write(grant, PUT)
