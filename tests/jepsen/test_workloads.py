"""Each workload's own checks reject a history with one anomaly, and accept the same history without it."""

import random
from typing import Any

import pytest

from jepsen.workloads import WORKLOADS
from jepsen.workloads.bank import ACCOUNTS, BALANCE
from tests.jepsen.scripted_histories import history, judge, transaction


def put(process: int, value: int, kind: str = "ok") -> list[tuple[Any, ...]]:
    return [(process, "invoke", "put", None, value), (process, kind, "put", None, value)]


def scan(found: list[int], direction: str = "forward") -> list[tuple[Any, ...]]:
    return [(9, "invoke", "scan", None, direction), (9, "ok", "scan", None, found)]


@pytest.mark.parametrize(
    ("found", "direction", "complaint"),
    [
        ([1, 2, 3], "forward", None),
        ([3, 2, 1], "reverse", None),
        ([1, 3], "forward", "lacks 1 keys, such as 2"),
        ([1, 2, 2, 3], "forward", "a duplicate key"),
        ([1, 3, 2], "forward", "out of order"),
        ([3, 1, 2], "reverse", "out of order"),
        ([1, 2, 3, 4], "forward", "not been written, such as 4"),
    ],
)
def test_scans(found: list[int], direction: str, complaint: str | None) -> None:
    valid, lines = judge("scan", *put(1, 1), *put(1, 3), *put(1, 2), *scan(found, direction), *put(1, 4))
    assert (valid, [complaint in line for line in lines]) == ((True, []) if complaint is None else (False, [True]))


def test_a_scan_may_or_may_not_see_what_was_put_meanwhile_or_has_an_unknown_outcome() -> None:
    for found in ([], [1], [7], [1, 7]):
        valid, lines = judge(
            "scan",
            *put(2, 7, "info"),
            (1, "invoke", "put", None, 1),
            (9, "invoke", "scan", None, "forward"),
            (1, "ok", "put", None, 1),
            (9, "ok", "scan", None, found),
        )
        assert valid, lines


def delete(start: int, end: int, kind: str = "ok") -> list[tuple[Any, ...]]:
    return [(3, "invoke", "delete", None, [start, end]), (3, kind, "delete", None, [start, end])]


@pytest.mark.parametrize(
    ("steps", "complaint"),
    [
        ([*put(1, 1), *put(1, 2), *put(1, 3), *delete(2, 3), *scan([1, 3])], None),
        (
            [*put(1, 1), *put(1, 2), *put(1, 3), *delete(2, 3), *scan([1, 2, 3])],
            "1 keys that had been deleted, such as 2",
        ),
        ([*put(1, 1), *put(1, 2), *put(1, 3), *delete(2, 3), *scan([1])], "lacks 1 keys, such as 3"),
        ([*put(1, 1), *put(1, 2), *put(1, 3), *delete(2, 3), *scan([3])], "lacks 1 keys, such as 1"),
        ([*delete(1, 9), *put(1, 1), *scan([1])], None),
        ([*delete(1, 9), *put(1, 1), *scan([])], "lacks 1 keys, such as 1"),
        ([*put(1, 1), *delete(1, 9, "fail"), *scan([])], "lacks 1 keys, such as 1"),
        ([*put(1, 1), *scan([]), *delete(1, 9)], "lacks 1 keys, such as 1"),
    ],
)
def test_deleted_ranges(steps: list[tuple[Any, ...]], complaint: str | None) -> None:
    valid, lines = judge("scan", *steps)
    assert (valid, [complaint in line for line in lines]) == ((True, []) if complaint is None else (False, [True]))


def test_a_delete_with_an_unknown_outcome_or_beside_a_put_leaves_open_what_is_there() -> None:
    in_flight = [(1, "invoke", "put", None, 1), *delete(1, 9), (1, "ok", "put", None, 1)]
    late = [*delete(1, 9, "info"), *put(1, 1)]
    half = [*put(1, 1), *delete(1, 9, "info")]
    for steps in (in_flight, late, half, [*put(1, 1, "info"), *delete(1, 9)]):
        for found in ([], [1]):
            valid, lines = judge("scan", *steps, *scan(found))
            assert valid, lines


def test_a_key_that_is_put_again_is_there_again() -> None:
    twice = [*put(1, 1), *delete(1, 9), *put(1, 1)]
    assert judge("scan", *twice, *scan([1]))[0]
    assert judge("scan", *twice, *scan([])) == (False, ["the scan at line 7 lacks 1 keys, such as 1"])
    assert judge("scan", *twice, *delete(1, 9), *scan([]))[0]
    assert not judge("scan", *twice, *delete(1, 9), *scan([1]))[0]


def test_an_unanswered_delete_cannot_remove_a_much_later_put() -> None:
    lost = [(3, "invoke", "delete", None, [1, 9], 0), (3, "info", "delete", None, [1, 9], 3_000)]
    for ms, valid in ((50_000, True), (70_000, False)):
        late = [(*step, ms) for step in (*put(1, 1), *scan([]))]
        assert judge("scan", *lost, *late)[0] is valid


def test_there_is_always_something_to_scan() -> None:
    """Keys remain throughout the longest run, although ranges are deleted continually."""
    workload = WORKLOADS["scan"](random.Random(1))
    there: set[int] = set()
    for number in range(1, 18_001):
        op = workload.next()
        if op.f == "put":
            there.add(op.value)
        elif op.f == "delete":
            there -= set(range(*op.value))
        assert number < 1_000 or len(there) > 20
    assert len(there) > 50


def test_a_bank_whose_sum_changes_is_robbed() -> None:
    whole = [BALANCE] * ACCOUNTS
    for balances, valid in (
        (whole, True),
        ([BALANCE - 5, BALANCE + 5, *whole[2:]], True),
        ([BALANCE - 5, *whole[1:]], False),
        ([-1, 2 * BALANCE + 1, *whole[2:]], False),
    ):
        assert judge("bank", (1, "invoke", "read", None, None), (1, "ok", "read", None, balances))[0] is valid


def test_an_operation_that_is_sent_again_has_one_answer_and_one_effect() -> None:
    once = [(1, "invoke", "put", 5, 3), (1, "ok", "put", 5, [7, 7, 7])]
    unknown = [(2, "invoke", "put", 10, 2), (2, "info", "put", 10, 2)]

    def read(*changes: list[int]) -> list[tuple[Any, ...]]:
        return [(3, "invoke", "read", 0, None), (3, "ok", "read", 0, list(changes))]

    assert judge("idempotence", *once, *read([5, 1]))[0]
    assert judge("idempotence", *once, *unknown, *read([5, 1]))[0]
    assert judge("idempotence", *once, *unknown, *read([5, 1], [10, 1]))[0]
    assert judge("idempotence", *once, *unknown, *read([5, 2])) == (False, ["the put at line 1 was applied 2 times"])
    assert judge("idempotence", *once, *unknown, *read([5, 1], [10, 2]))[1] == ["the put at line 3 was applied 2 times"]
    assert judge("idempotence", *once, *unknown, *read([10, 1]))[1] == ["the put at line 1 was applied 0 times"]
    assert not judge("idempotence", *once, *read([5, 1], [15, 1]))[0]
    answers = (1, "ok", "put", 5, [7, 8])
    assert not judge("idempotence", once[0], answers, *read([5, 1]))[0]


def write(value: int, begin: int, end: int, kind: str = "ok") -> list[tuple[Any, ...]]:
    return [(1, "invoke", "write", 0, value, begin), (1, kind, "write", 0, value, end)]


def stale(value: int, revision: int, age: float, begin: int, end: int, asked: float = 0.5) -> list[tuple[Any, ...]]:
    return [(2, "invoke", "read", 0, asked, begin), (2, "ok", "read", 0, [value, revision, age], end)]


@pytest.mark.parametrize(
    ("reads", "complaint"),
    [
        (stale(2, 20, 0.0, 3_000, 3_001), None),
        (stale(1, 10, 0.4, 1_400, 1_401), None),  # the write of 2 returned 300 ms before
        (stale(1, 10, 0.4, 1_700, 1_701), "misses 2"),
        (stale(0, 0, 0.4, 3_000, 3_001), "misses"),
        (stale(2, 20, 0.6, 3_000, 3_001), "reports an age"),
        (stale(2, 20, 0.6, 3_000, 3_200), None),  # the node asked the leader first, which took 200 ms
        (stale(9, 20, 0.1, 3_000, 3_001), "never written: 9"),
        ([*stale(2, 20, 0.1, 3_000, 3_001), *stale(1, 20, 0.1, 3_002, 3_003, 5.0)], "revision 20"),
        ([*stale(2, 20, 0.1, 3_000, 3_001), *stale(2, 21, 0.1, 3_002, 3_003)], "at revisions 20 and 21"),
    ],
)
def test_stale_reads(reads: list[tuple[Any, ...]], complaint: str | None) -> None:
    valid, lines = judge("stale", *write(1, 0, 100), *write(2, 1_000, 1_100), *reads)
    assert valid is (complaint is None), lines
    assert complaint is None or any(complaint in line for line in lines), lines


@pytest.mark.parametrize("name", ["register", "register-rest", "set", "counter"])
def test_each_key_that_was_ever_used_is_read_in_the_end(name: str) -> None:
    """Most keys have been replaced by newer ones by the end of the run."""
    workload = WORKLOADS[name](random.Random(1))
    used = {workload.next().key for _ in range(2_000)}
    assert len(used) > 10
    assert used <= {op.key for op in workload.final()}


def test_the_same_seed_asks_for_the_same() -> None:
    for name, make in WORKLOADS.items():
        one, other, third = (make(random.Random(seed)) for seed in (5, 5, 6))
        first = [one.next() for _ in range(200)]
        assert first == [other.next() for _ in range(200)], name
        assert first != [third.next() for _ in range(200)], name


def test_a_set_that_loses_an_element_is_reported_in_counts() -> None:
    def add(element: int) -> list[tuple[Any, ...]]:
        return [(1, "invoke", "add", 0, element), (1, "ok", "add", 0, element)]

    def read(*elements: int) -> list[tuple[Any, ...]]:
        return [(2, "invoke", "read", 0, None), (2, "ok", "read", 0, list(elements))]

    assert judge("set", *add(1), *add(2), *read(1, 2)) == (True, [])
    valid, lines = judge("set", *add(1), *add(2), *read(2))
    assert valid is False
    assert any("lost: 1" in line for line in lines), lines


def test_transactions_are_judged_by_their_cycles() -> None:
    first = transaction(1, ["append", "x", 1], ["append", "y", 2])
    whole = transaction(2, ["r", "x", [1]], ["r", "y", [2]])
    assert judge("append", *first, *whole) == (True, [])
    half = transaction(2, ["r", "x", [1]], ["r", "y", []])
    valid, lines = judge("append", *first, *half, *whole)
    assert valid is False
    assert any(line.startswith("G-single") for line in lines), lines


def test_a_violation_is_shown_with_its_operations() -> None:
    judgement = WORKLOADS["scan"](random.Random(1)).judge(history(*put(1, 1), *scan([])))
    assert judgement.verdict is not None
    assert [len(example.core) for example in judgement.examples] == [2]  # the put, and the scan that lacks it
    assert not judgement.verdict.valid
