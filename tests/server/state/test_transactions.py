"""The individual rules of transactions, locks and two-phase commits."""

import random
from contextlib import suppress

import pytest

from kvstore import operations as ops
from kvstore.base.errors import DamagedRecord, Invalid, TooLarge
from kvstore.base.limits import MIB, SESSION_WINDOW_MS, Limits
from kvstore.operations import Compare, DeleteRange, Get, Put, RangeIs, Scan, Txn, TxnDone
from kvstore.operations.two_phase import (
    Abort,
    Attempt,
    Decide,
    Decision,
    Forget,
    Prepare,
    Prepared,
    Recall,
    Receipt,
    Resolve,
)
from kvstore.server.state.apply import ANSWERS_TOO_LARGE, STALE_ROUTE
from kvstore.server.state.command import Maintain
from kvstore.server.state.conditional import DELETES_TOO_MUCH, READS_TOO_MUCH, RESULTS_TOO_LARGE
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.maintenance import Expire
from kvstore.server.state.participant import ENDED, NO_RESULT, OUTCOME_LOST, TOO_MANY_PREPARED
from kvstore.storage.planes import TIMERS
from tests.server.state.keyspace import Keyspace
from tests.server.state.machine import PREFIX, SESSION, STAMP, Machine
from tests.server.state.random_transactions import random_txn

FIRST, SECOND = Attempt(b"1" * 16, b"a", 1, STAMP), Attempt(b"2" * 16, b"a", 2, STAMP)
PUT = Put(1, b"k", b"v")


def prepare(*operations, attempt: Attempt = FIRST) -> Prepare:
    return Prepare(0, b"", b"", attempt, Txn(0, [], list(operations)))


def decide(attempt: Attempt = FIRST) -> Decide:
    return Decide(1, b"a", attempt, "then", [(b"", b"")], TxnDone(None, []))


@pytest.mark.parametrize("held", [Get(0, b"k"), Scan(0, b"j", b""), PUT], ids=["key", "range", "exclusive"])
@pytest.mark.parametrize(
    "operation",
    [
        PUT,
        ops.Delete(1, b"k"),
        ops.Cas(1, b"k", b"v", 0),
        ops.Incr(1, b"k", 1),
        ops.SetTtl(1, b"k", 5),
        DeleteRange(1, b"", b""),
        ops.Batch(1, [PUT]),
        ops.Restore(1, b"", 9, [ops.Item(b"k", b"", 1, 1, 1)]),
        Txn(1, [], [PUT]),
    ],
    ids=lambda one: type(one).__name__,
)
def test_every_write_respects_every_lock_and_the_conflict_is_not_stored(held, operation) -> None:
    keyspace = Keyspace()
    keyspace.do(prepare(held))
    assert keyspace.do(operation) is keyspace.do(operation, SESSION) is LOCKED
    keyspace.do(Abort(0, b"a", FIRST))
    assert not isinstance(keyspace.do(operation, SESSION), ops.Failure)


@pytest.mark.parametrize("exclusive", [False, True])
def test_reads_respect_only_exclusive_locks(exclusive: bool) -> None:
    keyspace = Keyspace()
    keyspace.do(Txn(0, [], [Put(0, b"a", b""), Put(0, b"b", b"")]))
    keyspace.do(prepare(PUT if exclusive else Get(0, b"k")))
    reads = [Get(0, b"k"), ops.GetTtl(0, b"k"), Scan(0, b"", b"", 1, reverse=True), ops.Count(0, b"", b"")]
    mutations = [ops.Batch(0, [Get(0, b"k")]), Txn(0, [Compare(b"k", "version", "==", 0)], [])]
    assert {one is LOCKED for one in (*map(keyspace.read, reads), *map(keyspace.do, mutations))} == {exclusive}
    assert keyspace.read(Scan(0, b"", b"", 1)).cursor == b"a\0", "the page ends before the lock"


def test_a_locked_key_expires_only_after_the_release() -> None:
    machine = Machine()
    machine.plain(ops.TimedPut(0, b"k", b"v", 5), prepare(Get(0, b"k")))
    expire = Maintain.of(1, [Expire(TIMERS, [(PREFIX + b"k", machine.state.timers.serial)])])
    machine.entry(expire)
    assert machine.state.get(b"k") is not None
    machine.plain(Abort(0, b"a", FIRST))
    machine.entry(expire)
    assert machine.state.get(b"k") is None


def test_a_retry_finds_the_first_commit_and_each_shards_revision() -> None:
    keyspace = Keyspace()
    txn = Txn(1, [], [Put(0, b"a", b"1"), PUT])
    keyspace.do(prepare(*txn.then))
    keyspace.split(b"f")
    keyspace.do(Put(0, b"z", b""))
    assert keyspace.do(txn, SESSION) is STALE_ROUTE
    assert keyspace.do(Recall(1, b"a"), SESSION) is NO_RESULT
    committed = keyspace.do(decide(), SESSION)
    keyspace.do(Resolve(0, b"f", b"", FIRST, "then"))
    keyspace.do(Forget(0, b"a", FIRST.id))
    keyspace.merge()
    keyspace.restart()
    assert isinstance(keyspace.do(prepare(*txn.then, attempt=SECOND)), Prepared)
    assert [keyspace.do(one, SESSION) for one in (decide(SECOND), txn, Recall(1, b"a"))] == [committed] * 3
    assert keyspace.do(Abort(0, b"a", SECOND)) == Decision(None)
    assert keyspace.do(Resolve(0, b"", b"", FIRST, "then")).receipts == [Receipt(b"", b"f", 1), Receipt(b"f", b"", 2)]
    assert keyspace.read(Get(0, b"k")) == ops.Found(b"v", 2, 2, 1)


def test_an_abort_outlasts_its_record_and_a_commit_record_never_expires() -> None:
    keyspace = Keyspace()
    keyspace.do(Abort(0, b"a", FIRST))
    assert keyspace.do(prepare(PUT)) is keyspace.do(decide()) is ENDED
    keyspace.do(prepare(PUT, attempt=SECOND))
    keyspace.do(decide(SECOND))
    keyspace.stamp += 2 * SESSION_WINDOW_MS
    keyspace.do(PUT)
    assert keyspace.shards[0].session_count == 0
    assert (keyspace.do(prepare(PUT)), keyspace.do(decide())) == (ENDED, OUTCOME_LOST)
    assert keyspace.do(Abort(0, b"a", SECOND)) == Decision("then")


def test_a_failed_entry_restores_locks_and_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    def damaged(*_, **__):
        raise DamagedRecord("checksum")

    machine = Machine()
    machine.plain(prepare(PUT))
    before = machine.dump()
    monkeypatch.setattr(machine.store, "scan", damaged)
    with pytest.raises(DamagedRecord):
        machine.do(decide(), prepare(Get(0, b"a"), attempt=SECOND), DeleteRange(2, b"x", b""))
    assert machine.dump() == before
    assert machine.plain(PUT, Put(0, b"a", b"")) == [LOCKED, 1]


def test_limits_refuse_a_transaction_whole_but_never_a_resolution() -> None:
    machine = Machine()
    large = Put(0, b"x", bytes(MIB))
    machine.plain(large)
    assert machine.plain(Txn(0, [], [PUT, DeleteRange(0, b"", b"", 1)])) == [DELETES_TOO_MUCH]
    assert machine.plain(Txn(0, [], [PUT, *[Get(0, b"x")] * 9])) == [RESULTS_TOO_LARGE]
    assert machine.state.get(b"k") is None
    other = prepare(*[Put(0, b"z", large.value)] * 4, attempt=SECOND)
    assert machine.plain(prepare(*[Put(0, b"y", large.value)] * 4), other)[1] is TOO_MANY_PREPARED
    heavy = Txn(0, [Compare(b"x", "version", ">", 0)] * 65, [PUT])
    first, second, committed = machine.plain(heavy, heavy, decide())
    assert (first, second, committed.receipts) == (READS_TOO_MUCH, ANSWERS_TOO_LARGE, [Receipt(b"", b"", 2)])


@pytest.mark.parametrize("operator", ["==", "!=", "<", ">"])
def test_a_missing_key_fails_every_value_comparison(operator) -> None:
    assert Keyspace().do(Txn(0, [Compare(b"k", "value", operator, b"v")], [PUT])) == TxnDone(0, [])


@pytest.mark.parametrize(
    ("conditions", "otherwise", "error"),
    [
        ([Compare(b"k", "value", "==", 1)], [], Invalid),
        ([Compare(b"k", "version", "==", b"1")], [], Invalid),
        ([RangeIs(b"b", b"a", [])], [], Invalid),
        ([RangeIs(b"a", b"c", [(b"c", 1)])], [], Invalid),
        ([RangeIs(b"", b"", [(b"a", 1), (b"a", 1)])], [], Invalid),
        ([RangeIs(b"", b"", [])] * 10_001, [], TooLarge),
        ([], [PUT] * 1_001, TooLarge),
        ([], [Put(0, b"", b"")], Invalid),
        ([], [Scan(0, b"", b"", 0)], Invalid),
        ([], [ops.LeasedPut(0, b"k", b"", 0)], Invalid),
    ],
)
def test_malformed_transactions_are_refused(conditions, otherwise, error) -> None:
    with pytest.raises(error):
        ops.decode_mutations(ops.encode([Txn(0, conditions, [], otherwise)]), Limits())


def test_whatever_passes_validation_can_be_applied() -> None:
    rng, machine, applied = random.Random(1), Machine(), 0
    for _ in range(2_000):
        txn, attempt = random_txn(rng, {}), Attempt(rng.randbytes(16), b"a", 0, STAMP)
        data = bytearray(ops.encode([txn, Prepare(0, b"", b"", attempt, txn), decide(attempt)]))
        data[rng.randrange(len(data))] = rng.choice([0, 1, 255, rng.randrange(256)])
        with suppress(Invalid, TooLarge):
            machine.plain(*ops.decode_mutations(bytes(data), Limits()))
            applied += 1
        for parts in list(machine.state.locks.parts.values()):
            machine.plain(Resolve(0, b"", b"", parts[0].attempt, None))
    machine.reload()
    assert applied > 300


def test_a_scan_that_stops_early_does_not_fetch_its_whole_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    keyspace, fetched = Keyspace(), []
    keyspace.do(Txn(0, [], [Put(0, b"%d" % number, b"") for number in range(1_000)]))
    scan = type(keyspace.store).scan

    def counting(*arguments, **options):
        pairs, more = scan(*arguments, **options)
        fetched.extend(pairs)
        return pairs, more

    monkeypatch.setattr(type(keyspace.store), "scan", counting)
    assert len(keyspace.do(Txn(0, [], [Scan(0, b"", b"", 1_000, 1)] * 10)).results) == 10
    assert 10 <= len(fetched) <= 40
