"""Each rule of the `archive` workload's checker, on small examples."""

import random

import pytest
from msgspec.structs import replace

from jepsen.checker.history import pair
from jepsen.workloads.archive import Archiving
from jepsen.workloads.archive_check import (
    ACCOUNT,
    BALANCE,
    Cut,
    Drained,
    Grant,
    Label,
    Requested,
    Row,
    Write,
    violations,
)
from jepsen.workloads.cross_shard import SLOTS

ACCOUNTS = [Row(f"archive/{slot}{ACCOUNT}", str(BALANCE), 1, 1, 1, False, 0) for slot in range(SLOTS)]
KEY = Row("archive/last", "v", 5, 5, 1, True, 0)
PUT = Write(KEY.key, "v", True, 0, 1.0, 2.0)


def found(rows, *, snapshot=None, writes=(PUT,), leases=(), grants=(), **more):
    """The violations of three cuts that were all taken between the times 10 and 11."""
    cuts = [Cut(number, "base", 10.0, 11.0, rows, list(leases), snapshot or rows) for number in (1, 2, 3)]
    return " ".join(violations(Drained(cuts, list(writes), list(grants), [], **more)))


@pytest.mark.parametrize(
    "change",
    [{"value": "w"}, {"mod_revision": 6}, {"create_revision": 4}, {"version": 2}, {"has_ttl": False}, {"lease": 7}],
)
def test_every_field_must_equal_the_snapshot(change):
    assert not found([*ACCOUNTS, KEY])
    assert "where its snapshot has" in found([*ACCOUNTS, KEY], snapshot=[*ACCOUNTS, replace(KEY, **change)])


def test_no_key_may_be_missing_or_extra():
    assert "where its snapshot has None" in found([*ACCOUNTS, KEY], snapshot=ACCOUNTS)
    assert "has None where" in found(ACCOUNTS, snapshot=[*ACCOUNTS, KEY])


def test_balances_must_sum_up_even_if_the_snapshot_agrees():
    assert "sum to 799" in found([replace(ACCOUNTS[0], value=str(BALANCE - 1)), *ACCOUNTS[1:]])


@pytest.mark.parametrize(
    ("sent", "received", "ttl_allowed", "no_ttl_allowed"),
    [(3.0, 4.0, False, True), (3.0, None, True, True), (9.0, 10.5, True, True), (12.0, 13.0, True, False)],
)
def test_a_ttl_must_match_the_writes_even_if_the_snapshot_agrees(sent, received, ttl_allowed, no_ttl_allowed):
    writes = PUT, Write(KEY.key, None, False, 0, sent, received)
    for has_ttl, allowed in ((True, ttl_allowed), (False, no_ttl_allowed)):
        text = found([*ACCOUNTS, replace(KEY, has_ttl=has_ttl)], writes=writes)
        assert not text if allowed else "not its TTL or lease then" in text


def test_an_overwritten_value_is_reported():
    assert "not its value then" in found(
        [*ACCOUNTS, KEY], writes=(PUT, replace(PUT, value="w", sent=3.0, received=4.0))
    )


def test_a_cut_lists_the_leases_that_were_alive():
    assert "lacks the live lease 7" in found(ACCOUNTS, grants=[Grant(7, 9.0, 12.0)])
    assert "has the revoked lease 7" in found(ACCOUNTS, leases=[7], grants=[Grant(7, 5.0, 6.0, 7.0)])
    assert not found(ACCOUNTS, grants=[Grant(7, 10.5, 20.0), Grant(8, 5.0, 10.5)])


@pytest.mark.parametrize(("time", "allowed"), [(99.0, False), (100.0, True), (101.05, True), (102.0, False)])
def test_a_cut_has_the_time_of_the_cluster(time, allowed):
    text = found(ACCOUNTS, labels=[Label(1, time, 100.0, 101.0)])
    assert not text if allowed else "but the cluster's was from 100.000 to 101.000" in text


def test_a_cut_on_request_holds_all_that_was_acknowledged_before():
    def requested(rows, *writes):
        cut = Cut(3, "increment", 20.0, 21.0, rows, [], None)
        return found([*ACCOUNTS, KEY], writes=(PUT, *writes), requested=[Requested(KEY.key, cut)])

    assert not requested([*ACCOUNTS, KEY], replace(PUT, value="w", sent=19.0, received=20.5))
    assert "not its value then" in requested([*ACCOUNTS, KEY], replace(PUT, value="w", sent=18.0, received=19.0))
    assert "after a cut on request, cut 3 lacks archive/last" in requested(ACCOUNTS)


def test_a_run_without_enough_compared_cuts_fails():
    cuts = [Cut(number, "base", 10.0, 11.0, ACCOUNTS, [], None if number else ACCOUNTS) for number in range(5)]
    assert list(violations(Drained(cuts, [], [], []))) == ["only 1 cuts could be compared with their snapshots"]
    assert Archiving(random.Random(1)).judge(pair([])).valid is False
