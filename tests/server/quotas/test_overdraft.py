"""Which writes pass a full quota, and how far they may enlarge the keyspace."""

import contextlib
import random

import pytest

from kvstore.base.errors import NoSpaceAlarm, QuotaExceeded, RateLimited, TooLarge
from kvstore.base.limits import GIB, MIB
from kvstore.operations import Batch, Compare, Put, Txn
from kvstore.operations.begun_work import WORK, may_overdraw_disk, probe_for, work_of
from kvstore.operations.leases import GrantLease
from kvstore.operations.two_phase import Prepare
from kvstore.queues.partition import Partition
from kvstore.runs import transitions
from kvstore.runs.keys import RunKeys
from kvstore.server.meta.policy import Alarm, Tenant
from kvstore.server.quotas.overdraft import (
    FADE_SECONDS,
    OVERDRAFT_BYTES_MIN,
    OVERDRAFT_LEASES,
    Overdrafts,
    overdraft_bytes,
)
from kvstore.server.quotas.tenant_usage import LEASE_BYTES, REPORT_SECONDS_MAX, Report, Usage
from tests.server.service.tenants import DELETE, PUT, Edge

QUOTA, LIMIT = MIB, OVERDRAFT_BYTES_MIN
QUEUE, RUN = Partition(b"jobs", 10), RunKeys("r")


def storing(*keys, size=0, conditions=()):
    return Txn(0, list(conditions), [Put(0, key, bytes(size)) for key in keys])


def starting(run_id):
    return Txn(0, *transitions.create(transitions.new_run(run_id, "w", nonce="n", now=1), b"[]"))


KEYS = {"signals": RUN.signal("s"), "runs": RUN.owner, "coordination": RUN.record, "messages": QUEUE.due_key(1, "m")}
CLAIM, GRANT = storing(KEYS["messages"]), GrantLease(0, 8, 1_000)


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        *[(storing(key), work) for work, key in KEYS.items()],
        (storing(RUN.record, RUN.signal("s"), RUN.wake), "signals"),
        (storing(b"a\nb/{lock}/1"), "coordination"),
        (storing(b"k", conditions=[Compare(QUEUE.claims + b"m/1", "create_revision", "==", 7)]), "messages"),
        (storing(RunKeys("child").input, conditions=[Compare(RUN.owner, "value", "==", b"me")]), "runs"),
        (storing(b"k", conditions=[Compare(RUN.owner, "mod_revision", "==", 0)]), None),
        (storing(b"k", conditions=[Compare(RUN.owner, "mod_revision", "!=", 7)]), None),
        (storing(b"k", conditions=[Compare(b"a/{lock}/1", "create_revision", "==", 7)]), None),
        (storing(QUEUE.body_key("m"), KEYS["messages"]), None),
        (storing(Partition(b"workflows", 0).body_key("m")), None),
        *[(starting(run_id), None) for run_id in ("r", "lock", "queue-00", "a}/b")],
        (storing(KEYS["messages"], b"k"), None),
        (Txn(0, [], CLAIM.then, [PUT]), None),
        (Batch(0, CLAIM.then), None),
        (CLAIM.then[0], None),
    ],
)
def test_begun_work_is_told_by_its_keys(operation, expected):
    assert work_of(operation) == expected
    if type(operation) is Txn:
        assert work_of(probe_for(operation)) == expected


@pytest.mark.parametrize(
    ("operation", "passes"),
    [
        (CLAIM, True),
        (GRANT, True),
        (storing(RUN.cancel, RUN.wake, RUN.record), True),
        (storing(b"a/{lock}/1"), True),
        (storing(RUN.record, RUN.owner), False),
        (storing(RUN.signal("s"), RUN.wake), False),
        (starting("r"), False),
        (storing(b"k", conditions=[Compare(QUEUE.claims + b"m/1", "create_revision", "==", 7)]), False),
        (CLAIM.then[0], False),
    ],
)
def test_a_full_disk_lets_only_the_way_out_pass(operation, passes):
    assert may_overdraw_disk(operation) is passes
    if type(operation) is Txn:
        assert may_overdraw_disk(Prepare(0, b"", b"", None, operation)) is passes


class Full(Edge):
    """A node and its collector. The keyspace's size changes only when the test says so."""

    def __init__(self, **settings):
        super().__init__(Tenant(quota_bytes=QUOTA, **settings))
        self.overdrafts, self.size, self.leases, self.now = Overdrafts(), QUOTA, 0, 0.0
        self.measure()

    def measure(self, growth=0, *, complete=True):
        self.size += growth
        self.now += 1
        usage = Usage(self.size + self.leases * LEASE_BYTES, complete=complete, leases=self.leases)
        self.overdrafts.update(Report("n", [], {}, drawn={1: self.meter.drawn}), {1: usage}, {1: QUOTA}, self.now)
        self.meter.drawn.clear()
        self.meter.learn(usage)

    def grow(self, work):
        """Until the work is refused."""
        with pytest.raises(QuotaExceeded, match=f"overdraft for {work}: delete data, or raise the quota"):
            for _ in range(1_000):
                self.write(storing(KEYS[work], size=MIB))
                self.measure(MIB)

    def churn(self, work):
        for _ in range(100):
            self.write(storing(KEYS[work], size=MIB))
            self.measure()

    def refused(self):
        passed = set()
        for work in WORK:
            with contextlib.suppress(QuotaExceeded):
                self.write(GRANT if work == "leases" else storing(KEYS[work]))
                passed.add(work)
        return set(WORK) - passed


def test_the_overdraft_is_whole_after_any_overshoot():
    full = Full()
    for _ in range(5):
        full.write(CLAIM)
        full.measure(GIB)
    before = full.size
    full.grow("runs")
    assert full.size - before == pytest.approx(LIMIT, abs=MIB)


@pytest.mark.parametrize("work", KEYS)
def test_each_kind_is_bounded_and_stops_no_other(work):
    full = Full()
    full.grow(work)
    assert (full.size, full.refused()) == (QUOTA + LIMIT, {work})
    full.measure(-MIB)
    assert not full.refused()


@pytest.mark.parametrize(("flood", "busy"), [("signals", "runs"), ("signals", "messages"), ("runs", "messages")])
def test_work_that_adds_nothing_is_not_blamed_for_a_flood_beside_it(flood, busy):
    full = Full()
    full.churn(busy)
    for _ in range(4):  # the flood overshoots its overdraft before it is measured
        full.write(storing(KEYS[flood], size=LIMIT), storing(KEYS[busy], size=LIMIT))
        full.measure()
    full.measure(4 * LIMIT)
    assert full.refused() == {flood}


def test_writes_that_add_nothing_excuse_no_endless_growth_of_another_kind():
    full = Full()
    for _ in range(10):
        full.measure(2 * QUOTA - full.size)  # deletes nearly everything, so that signals pass again
        with contextlib.suppress(QuotaExceeded):
            full.churn("signals")
        full.grow("messages")
    assert full.size <= 2 * QUOTA + 2 * LIMIT + 3 * FADE_SECONDS * MIB


@pytest.mark.parametrize("seed", range(2))
def test_no_mix_of_writes_and_deletes_escapes(seed):
    full, rng = Full(), random.Random(seed)
    full.churn("signals")
    for _ in range(1_000):
        with contextlib.suppress(QuotaExceeded):
            full.write(storing(KEYS[rng.choice(list(KEYS))], size=MIB))
            full.measure(rng.choice([0, MIB, MIB]))
        full.measure(-MIB * (rng.random() < 0.2 and full.size > 2 * QUOTA))
        assert full.size <= QUOTA + len(KEYS) * (LIMIT + MIB) + FADE_SECONDS * MIB
    assert full.size > 3 * LIMIT


def test_leases_are_bounded_by_their_number():
    full = Full()
    with pytest.raises(QuotaExceeded, match="overdraft for leases"):
        for _ in range(100):
            full.write(*[GRANT] * 1_000)
            full.leases += 1_000
            full.measure()
    assert (full.leases, full.refused()) == (OVERDRAFT_LEASES, {"leases"})


def test_a_node_that_cannot_report_admits_one_overdraft():
    full = Full()
    for _ in range(LIMIT // MIB):
        full.write(storing(KEYS["runs"], size=MIB))
        full.meter.learn(Usage(complete=False))
    assert full.refused() == {"runs"}


def test_a_charge_outlasts_a_missing_size_and_ends_below_the_quota():
    full = Full()
    full.grow("runs")
    size = full.size
    full.measure(-size, complete=False)  # as after a split
    full.measure(size)
    assert full.refused() == {"runs"}
    full.measure(-size)
    full.measure(size)
    assert not full.refused()


def test_a_collector_that_was_replaced_for_a_while_forgets_its_charges():
    full = Full()
    full.grow("runs")
    full.now += REPORT_SECONDS_MAX
    full.measure()
    assert not full.refused()


def test_an_old_collector_gives_no_overdraft():
    full = Full()
    full.meter.learn(Usage(QUOTA))
    assert full.refused() == set(WORK)


def test_a_refused_frame_draws_nothing():
    full = Full(rate_limit=1)
    with pytest.raises(TooLarge):  # the client divides it
        full.write(CLAIM, PUT)
    full.write(DELETE, DELETE)
    with pytest.raises(RateLimited):
        full.write(CLAIM)
    assert not full.meter.drawn


def test_an_alarm_has_no_overdraft():
    with pytest.raises(NoSpaceAlarm):
        Full(alarms=(Alarm(1, "NOSPACE"),)).write(CLAIM)


def test_the_overdrafts_together_double_a_large_quota():
    assert sum(overdraft_bytes(work, GIB) for work in KEYS) == GIB
