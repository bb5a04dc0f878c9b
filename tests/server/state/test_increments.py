"""Add locks, the range of a counter, and the pauses of increments. test_transaction_model.py has the model."""

import pytest

from kvstore import operations as ops
from kvstore.base.errors import DamagedRecord, Locked, TooLarge
from kvstore.base.versions import ClusterVersion, Feature
from kvstore.operations import Add, Compare, Get, Put, RangeIs, Scan, Txn, TxnDone, begun_work, traits
from kvstore.operations.leases import GrantLease, RevokeLease
from kvstore.operations.two_phase import Attempt, Prepare, Prepared, Resolve
from kvstore.server.quotas.overdraft import drawn_bytes
from kvstore.server.recovery.references import references_of
from kvstore.server.state import counter_pauses
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.maintenance import RULES_0_5, RULES_0_7, Activate, Expire
from kvstore.storage.planes import TIMERS
from tests.server.state.keyspace import Keyspace
from tests.server.state.machine import PREFIX, STAMP, Machine, write

MAX, MIN = 2**63 - 1, -(2**63)
ONE = Add(0, b"k", 1)


def attempt(number: int) -> Attempt:
    return Attempt(b"%16d" % number, b"a", number, STAMP)


def prepare(number: int, *steps, conditions=()) -> Prepare:
    return Prepare(0, b"", b"", attempt(number), Txn(0, list(conditions), list(steps)))


def resolve(number: int, branch="then") -> Resolve:
    return Resolve(0, b"f", b"", attempt(number), branch)


def is_refused(result) -> bool:
    result = result.then if isinstance(result, Prepared) else result
    return isinstance(result, ops.Failure) and result.reason == "increment_refused"


def test_increments_share_a_lock_through_a_split_a_restart_and_a_merge() -> None:
    keyspace = Keyspace()
    for number in (1, 2, 4):
        assert isinstance(keyspace.do(prepare(number, Add(0, b"k", number))), Prepared)
    assert keyspace.do(Txn(0, [], [Add(0, b"k", 8)])) == TxnDone(None, [1])
    for change, number, branch in (
        (lambda: keyspace.split(b"f"), 4, "then"),
        (keyspace.restart, 2, None),
        (keyspace.merge, 1, "then"),
    ):
        change()
        assert keyspace.read(Get(0, b"k")) is LOCKED
        keyspace.do(resolve(number, branch))
        keyspace.do(resolve(number, branch))
    found = keyspace.read(Get(0, b"k"))
    assert (found.value, found.version) == (b"13", 3)


@pytest.mark.parametrize(
    "steps",
    [[Get(0, b"k")], [Scan(0, b"j", b"")], [Put(0, b"k", b"1")], [ops.Delete(0, b"k")], [ONE, Get(0, b"k")]],
    ids=["get", "scan", "put", "delete", "incr and get"],
)
def test_an_add_lock_conflicts_with_every_other_access(steps) -> None:
    for first, second in (([ONE], steps), (steps, [ONE])):
        keyspace = Keyspace()
        keyspace.do(prepare(1, *first))
        assert keyspace.do(prepare(2, *second)) is keyspace.do(Txn(0, [], second)) is LOCKED
        assert keyspace.do(ops.Incr(0, b"k", 1)) is keyspace.do(ops.SetTtl(0, b"k", 1)) is LOCKED


@pytest.mark.parametrize(("limit", "sign"), [(MAX, 1), (MIN, -1)])
def test_prepared_increments_use_up_the_room_until_they_are_resolved(limit: int, sign: int) -> None:
    keyspace, step = Keyspace(), Add(0, b"k", sign)
    keyspace.do(Put(0, b"k", b"%d" % (limit - 2 * sign)))
    assert not is_refused(keyspace.do(prepare(9, Add(0, b"k", -50 * sign))))  # it may yet be aborted
    assert [is_refused(keyspace.do(prepare(number, step))) for number in (1, 2, 3)] == [False, False, True]
    keyspace.restart()
    assert is_refused(keyspace.do(Txn(0, [], [Put(0, b"other", b""), step])))
    assert not is_refused(keyspace.do(prepare(1, step))), "a repeated Prepare does not count twice"
    keyspace.do(resolve(2, None))
    assert not is_refused(keyspace.do(Txn(0, [], [step])))
    for number, branch in ((1, "then"), (3, None), (9, None)):
        keyspace.do(resolve(number, branch))
    assert (keyspace.read(Get(0, b"k")).value, keyspace.read(Get(0, b"other"))) == (b"%d" % limit, None)


@pytest.mark.parametrize("value", [b"", b"secret", b"1.5", b" 1", b"+1", b"1_0", b"1\n", b"9" * 20, b"%d" % MAX])
def test_a_refusal_names_the_key_and_not_the_value(value: bytes) -> None:
    keyspace = Keyspace()
    keyspace.do(Put(0, b"k", value))
    refused = keyspace.do(Txn(0, [], [ONE]))
    assert is_refused(refused) and "b'k'" in refused.message
    assert not value or value.decode() not in refused.message


def test_a_key_neither_expires_nor_ends_with_its_lease_between_prepare_and_resolve() -> None:
    machine = Machine()
    machine.plain(GrantLease(0, 7, 1_000), Txn(0, [], [ops.LeasedPut(0, b"leased", b"5", 7)]))
    machine.plain(ops.TimedPut(0, b"k", b"5", 5), prepare(1, ONE, Add(0, b"leased", 1)))
    expire = Maintain.of(1, [Expire(TIMERS, [(PREFIX + b"k", machine.state.timers.serial)])])
    machine.entry(expire)
    machine.plain(RevokeLease(0, 7), resolve(1))
    assert [machine.state.get(key).value for key in (b"k", b"leased")] == [b"6", b"6"]
    assert machine.state.leases.of_key(PREFIX + b"leased").lease == 7  # for the sweeper
    machine.entry(expire)
    assert machine.state.get(b"k") is None


def test_a_failed_read_pauses_a_counter_for_at_most_half_of_the_time() -> None:
    machine, increment = Machine(), Txn(0, [], [ONE])
    pauses, stale = machine.state.pauses, Compare(b"k", "mod_revision", "==", 0)

    def fail(now: int, age: int, condition=stale) -> None:
        machine.entry(write(Txn(0, [condition], [], age=age), session=b""), stamp=now)

    def paused(*times: int) -> list[bool]:
        return [isinstance(pauses.refusal([increment], STAMP + time), Locked) for time in times]

    machine.plain(increment)
    fail(STAMP, age=0)
    assert paused(0) == [False], "this caller does not retry"
    fail(STAMP, age=STAMP - 10)
    assert paused(0, 59, 60) == [True, True, False]
    assert isinstance(pauses.refusal([prepare(1, ONE)], STAMP), Locked)
    assert isinstance(pauses.refusal([increment, Put(0, b"other", b"")], STAMP), TooLarge)
    assert pauses.refusal([Txn(0, [], [Add(0, b"other", 1)]), Txn(0, [stale], [ONE])], STAMP) is None
    fail(STAMP + 119, age=1)
    assert paused(119) == [False]
    fail(STAMP + 120, age=1, condition=RangeIs(b"j", b"", []))
    assert paused(119 + counter_pauses.PAUSE_MS_MAX, 120 + counter_pauses.PAUSE_MS_MAX) == [True, False]


def test_only_the_latest_counters_can_be_paused(monkeypatch) -> None:
    monkeypatch.setattr(counter_pauses, "COUNTERS_MAX", 2)
    machine, increments = Machine(), [Txn(0, [], [Add(0, key, 1)]) for key in (b"a", b"b", b"a", b"c")]
    machine.plain(*increments, Txn(0, [RangeIs(b"", b"", [])], [], age=STAMP))
    assert [machine.state.pauses.refusal([one], STAMP) is not None for one in increments] == [True, False, True, True]


def test_recovery_sees_a_prepared_increment_as_a_write() -> None:
    keyspace = Keyspace()
    keyspace.do(prepare(1, ONE))
    keyspace.split(b"f")
    [part] = references_of(keyspace.shards[1], keyspace.store, [], bytes_max=1 << 20).parts
    assert part.writes["then"] == [(b"k", 0)] and part.locks[0].exclusive


def test_a_full_disk_or_quota_treats_it_as_new_data() -> None:
    txn = Txn(0, [], [ONE])
    assert traits.adds_data(txn) and begun_work.work_of(txn) is None
    assert not begun_work.may_overdraw_disk(txn) and not begun_work.may_overdraw_disk(prepare(1, ONE))
    assert drawn_bytes(txn) >= len(b"k%d" % MIN)
    assert [one.key for one in begun_work.probe_for(Txn(0, [], [ops.Delete(0, b"a"), ONE])).then] == [b"k"]


def test_it_needs_the_cluster_version_and_a_valid_key() -> None:
    for operation in (Txn(0, [], [], [ONE]), prepare(1, ONE)):
        assert traits.missing_feature([operation], ClusterVersion("0.6.0")) is Feature.SHARED_INCREMENTS
        assert not Machine().state.are_simple(1, [operation])
    with pytest.raises(DamagedRecord):
        DecodedWrite.decode(write(Txn(0, [], [Add(0, b"", 1)])))


@pytest.mark.parametrize(
    ("low", "high", "agree"),
    [(b"9", b"10", False), (b"-2", b"-1", False), (b"09", b"10", True), (b"10", b"9a", True), (b"10.5", b"9.5", True)],
)
def test_integers_are_ordered_as_numbers_once_the_shard_is_activated(low, high, agree) -> None:
    for rules, holds in ((RULES_0_5, agree), (RULES_0_7, True)):
        machine = Machine()
        activate = Maintain.of(1, [Activate(Settings(0, 1, 1), rules)])
        machine.state.apply_entry(6, 1, STAMP, [DecodedWrite(activate, [])])
        machine.plain(Put(0, b"low", low), Put(0, b"high", high))
        for condition in (Compare(b"low", "value", "<", high), Compare(b"high", "value", ">", low)):
            assert (machine.plain(Txn(0, [condition], []))[0].failed is None) == holds
