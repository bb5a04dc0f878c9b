"""How a rate limit is divided between small requests, bulk work and the extensions of claims, on a simulated clock."""

import random

import pytest
from msgspec.structs import replace

from kvstore.base.errors import RateLimited, TooLarge
from kvstore.operations import Batch, Compare, Delete, Get, Put, TimedPut, Txn
from kvstore.operations.claims import extends_claim
from kvstore.queues.partition import Partition
from kvstore.server.meta.policy import Tenant
from kvstore.server.quotas.tenant_usage import Ledger, Report, Smoother
from kvstore.server.service.tenants import RENEWALS_PER_SECOND_MIN
from tests.server.service.tenants import PUT, Edge

TICK_MS = 20


def admits(edge, *operations):
    try:
        edge.write(*operations)
    except RateLimited:
        return False
    return True


class Load:
    """Offers frames of one size to one node at a steady rate, and repeats those that are refused."""

    def __init__(self, edge, size, per_second):
        self.edge, self.size, self.per_second = edge, size, per_second
        self.due = self.admitted = 0

    def tick(self):
        self.due += self.per_second * TICK_MS / 1_000
        while self.due >= self.size and admits(self.edge, Batch(0, [PUT] * self.size)):
            self.due -= self.size
            self.admitted += self.size


def run(edges, loads, limit, seconds, rng):
    """The nodes exchange their reports every second."""
    ledger, smoothers = Ledger(), [(Smoother(), Smoother()) for _ in edges]
    ledger.sum_sizes([(2, 1)])
    for now_ms in range(0, seconds * 1_000, TICK_MS):
        for node, (edge, (rates, bulk)) in enumerate(zip(edges, smoothers, strict=True)):
            edge.now_ms, meter = now_ms, edge.meter
            if now_ms % 1_000 == 0:
                in_bulk = {number: rate for number, (rate, _) in bulk.rates({1: (meter.bulk, 0)}, 1).items()}
                report = Report(str(node), [], rates.rates({1: (meter.admitted, meter.refused)}, 1), bulk=in_bulk)
                ledger.add(report, now_ms / 1_000)
                meter.usage = ledger.usage_for(str(node), {1: limit}, len(edges))[1]
        for load in rng.sample(loads, len(loads)):
            load.tick()


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(24))
def test_small_requests_and_bulk_work_each_get_at_least_half(seed):
    rng, seconds = random.Random(seed), 120
    limit = rng.choice((50, 100, 200))
    edges = [Edge(Tenant(rate_limit=limit)) for _ in range(rng.choice((1, 3)))]
    small = Load(rng.choice(edges), rng.choice((1, 4, 16)), limit * rng.choice((0.05, 0.3, 0.5, 2)))
    bulk = Load(rng.choice(edges), rng.choice((17, 100, 500)), limit * rng.choice((0.2, 0.5, 2, 20)))
    run(edges, [small, bulk], limit, seconds, rng)
    for one, other in (small, bulk), (bulk, small):
        left = limit - other.per_second if len(edges) == 1 else 0  # elsewhere, repeated attempts count as demand
        entitled = min(one.per_second, max(limit / 2, left))
        assert one.admitted >= 0.9 * entitled * seconds - one.size
    assert small.admitted + bulk.admitted <= limit * (seconds + 2 * len(edges)) + small.size + bulk.size


def test_neither_kind_waits_for_the_debt_of_the_other():
    edge = Edge(Tenant(rate_limit=100))
    edge.write(Batch(0, [PUT] * 1_000))
    for edge.now_ms in range(0, 5_000, 20):
        edge.write(PUT)
    edge = Edge(Tenant(rate_limit=1))
    edge.write(*[PUT] * 16)
    assert not admits(edge, PUT)
    assert admits(edge, Batch(0, [PUT] * 1_000))


def test_a_few_dozen_keys_pass_a_large_debt_and_leave_savings_for_small_requests():
    edge, dozens = Edge(Tenant(rate_limit=100)), [PUT] * 30
    edge.write(Batch(0, [PUT] * 4_000))
    edge.write(*dozens)
    with pytest.raises(RateLimited) as caught:
        edge.write(*dozens)
    assert caught.value.retry_after_ms == 100
    edge.now_ms = 220
    edge.write(*dozens)
    assert all(admits(edge, PUT) for _ in range(50))


def test_a_refund_goes_to_the_balance_that_paid():
    edge = Edge(Tenant(rate_limit=10))
    edge.write(*[PUT] * 100)
    payer = edge.tenants.buckets[1]
    edge.write(*[PUT] * 16)
    payer.refund(100)
    assert not admits(edge, PUT)
    assert admits(edge, *[PUT] * 100)


PARTITION, MESSAGE, RECEIPT = Partition(b"jobs", 3), "a" * 32, "b" * 16
OLD, _ = PARTITION.hold(MESSAGE, 1, RECEIPT, 1.0)
DUE, CLAIM = PARTITION.hold(MESSAGE, 1, RECEIPT, 2.0)
HELD, GONE = Compare(CLAIM.key, "value", "==", OLD.key), Delete(0, OLD.key)
EXTENSION = Txn(0, [HELD], [GONE, DUE, CLAIM], [Get(0, CLAIM.key)])
OTHER_DUE, _ = PARTITION.hold("c" * 32, 1, RECEIPT, 2.0)


def exhausted():
    edge = Edge(Tenant(rate_limit=1))
    edge.write(*[PUT] * 16)
    edge.write(*[PUT] * 1_000)
    return edge


def test_extensions_of_claims_have_an_allowance_of_their_own():
    edge = exhausted()
    edge.write(*[EXTENSION] * RENEWALS_PER_SECOND_MIN)
    with pytest.raises(RateLimited, match="extensions"):
        edge.write(EXTENSION)


def test_a_client_is_told_to_send_extensions_apart_from_refused_writes():
    for operations in [EXTENSION, PUT], [PUT, EXTENSION]:
        with pytest.raises(TooLarge):
            exhausted().write(*operations)


@pytest.mark.parametrize(
    "changes",
    [
        {"conditions": []},
        {"conditions": [], "then": [], "otherwise": []},
        {"conditions": [HELD, HELD]},
        {"conditions": [replace(HELD, operator="!=")]},
        {"conditions": [replace(HELD, key=b"other")]},
        {"conditions": [replace(HELD, operand=1)]},
        {"conditions": [replace(HELD, operand=b"other")], "then": [Delete(0, b"other"), DUE, CLAIM]},
        {"then": [GONE, DUE, CLAIM, PUT]},
        {"then": [Delete(0, b"other"), DUE, CLAIM]},
        {"then": [GONE, replace(DUE, value=DUE.value + b"data"), CLAIM]},
        {"then": [GONE, TimedPut(0, DUE.key, DUE.value, 1), CLAIM]},
        {"then": [GONE, Put(0, b"other", DUE.value), replace(CLAIM, value=b"other")]},
        {"then": [GONE, OTHER_DUE, replace(CLAIM, value=OTHER_DUE.key)]},
        {"then": [GONE, DUE, replace(CLAIM, value=b"data")]},
        {"then": [GONE, DUE], "otherwise": [CLAIM, Get(0, CLAIM.key)]},
        {"otherwise": [Get(0, b"other")]},
        {"otherwise": [PUT]},
    ],
)
def test_no_other_transaction_passes_as_an_extension(changes):
    assert not admits(exhausted(), replace(EXTENSION, **changes))


def test_a_changed_byte_of_a_key_makes_it_an_ordinary_write():
    rng = random.Random(1)
    for _ in range(500):
        steps, at = [GONE, DUE, CLAIM], rng.randrange(3)
        key = bytearray(steps[at].key)
        key[rng.randrange(len(key))] ^= rng.randrange(1, 256)
        steps[at] = replace(steps[at], key=bytes(key))
        assert not extends_claim(replace(EXTENSION, then=steps))
