"""The checkers of the cross-shard workloads accept legal histories and name the violation in others."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from jepsen.checker import formats
from jepsen.checker.history import Outcome
from jepsen.workloads.cross_shard import SLOTS
from jepsen.workloads.lock import FENCED, FENCED_UNAWARE, WRITTEN
from jepsen.workloads.recorder import Op, Recorder
from jepsen.workloads.txn_bank import BALANCE, DEPOSIT
from kvstore.client import Contention
from tests.jepsen.scripted_histories import judge, transaction

Events = list[tuple[Any, ...]]


def call(f: str, result: object = None, *, key: object = None, value: object = None, kind: str = "ok") -> Events:
    process = 9 if kind == "info" else 1
    return [(process, "invoke", f, key, value), (process, kind, f, key, result)]


def during(outer: Events, inner: Events) -> Events:
    return [(2, *outer[0][1:]), *inner, (2, *outer[1][1:])]


def expect(workload: str, events: Events, complaint: str | None) -> None:
    valid, lines = judge(workload, *events)
    assert valid is (complaint is None), lines
    assert complaint is None or complaint in lines[0]


@pytest.mark.parametrize(
    ("events", "complaint"),
    [
        (call("take", 0) + call("take", 1) + call("read", 2), None),
        (during(call("take", 0), call("take", 1)), None),
        (during(call("take", 0), call("take", 0)), "and so did"),
        (call("take", 1) + call("take", 0), "at most 0"),
        (call("take", 0) + call("read", 0), "1 had been acknowledged"),
        (call("take", kind="fail") + call("read", 1), "at most 0"),
        (call("take", kind="info") + call("read", 0) + call("read", 1), None),
        (call("take", kind="info") + call("read", 1) + call("read", 0), "there were 1"),
        (call("take", kind="info") + call("take", 1) + call("read", 1), "there were 2"),
    ],
)
def test_tickets(events: Events, complaint: str | None) -> None:
    expect("write-skew", events, complaint)


def test_contention_is_a_failure_and_not_an_observation(tmp_path: Path) -> None:
    async def apply(_: Op) -> None:
        raise Contention("too many conflicts")

    recorder = Recorder(tmp_path / "history")
    asyncio.run(recorder.run(0, Op("read"), apply))
    recorder.close()
    assert [one.outcome for one in formats.read(tmp_path / "history", "jsonl").operations] == [Outcome.FAILED]


def transfer(kind: str = "ok") -> Events:
    return call("transfer", value=[0, 1, 5], kind=kind)


def balances(*rows: tuple[int, int], method: str = "snapshot") -> Events:
    return call("read", [*rows, *[(BALANCE, 1)] * (SLOTS - len(rows))], key=method, value=list(range(SLOTS)))


@pytest.mark.parametrize(
    ("events", "complaint"),
    [
        (transfer() + balances((95, 2), (105, 2)), None),
        (transfer("info") + balances() + balances((95, 2), (105, 2)), None),
        (during(transfer(), balances((95, 2), method="plain")), None),
        (during(transfer(), balances((95, 2))), "sums to 795"),
        (during(transfer(), balances((95, 2), method="scan")), "sums to 795"),
        (transfer() + call("past", [(BALANCE, 1)] * SLOTS, value=500) + call("past", [], value=900), None),
        (transfer() + call("past", [(95, 2), *[(BALANCE, 1)] * (SLOTS - 1)], value=5), "past read at line"),
        (transfer() + balances((-1, 2), (201, 2)), "sums to"),
        (transfer() + balances(), "1 had been acknowledged"),
        (transfer() + balances((90, 3), (110, 3)), "at most 1"),
        (transfer("fail") + balances((95, 2), (105, 2)), "at most 0"),
        (during(transfer(), call("deposit", value=[0])) + balances((DEPOSIT + 95, 3), (105, 2)), None),
        (during(transfer(), call("deposit", value=[0])) + balances((95, 3), (105, 2)), "0 deposits"),
        (call("deposit", value=[0, 1]) + balances((DEPOSIT + 100, 2), (DEPOSIT + 100, 2)), None),
        (call("deposit", value=[0, 1]) + balances((DEPOSIT + 100, 2), (100, 2)), "deposits in account 1"),
    ],
)
def test_bank(events: Events, complaint: str | None) -> None:
    expect("txn-bank", events, complaint)


@pytest.mark.parametrize("workload", ["txn-bank", "txn-append"])
@pytest.mark.parametrize(
    ("versions", "error", "complaint"),
    [
        ([1, 2], None, None),
        ([1], "COMPACTED", None),
        ([1], "INTERNAL", "ended with INTERNAL"),
        ([1], None, "did not deliver version 2"),
        ([2], None, "version 2 of k after 0"),
        ([1, 1, 2], None, "version 1 of k after 1"),
    ],
)
def test_watch(workload: str, versions: list[int], error: str | None, complaint: str | None) -> None:
    expect(workload, call("drain", [[["k", version, 7] for version in versions], [["k", 2, 7]], error]), complaint)


def test_plain_reads_cannot_see_half_a_commit() -> None:
    commit = transaction(1, ["append", "x", 1], ["append", "y", 2])
    new, old = transaction(1, ["r", "x", [1]]), transaction(1, ["r", "y", []])
    expect("txn-append", during(commit, old + new), None)
    expect("txn-append", during(commit, new + old), "realtime")


def hold(token: int, count: int, outcome: str = WRITTEN, ttl: float = 0.001) -> Events:
    (process, *_), done = call("hold", [token, count, outcome], key=0)
    return [(process, "invoke", "hold", 0, ["put", 0, ttl]), done]


@pytest.mark.parametrize(
    ("events", "complaint"),
    [
        (during(hold(5, 0, FENCED), hold(6, 0)) + hold(7, 1), None),
        (call("hold", key=0, kind="info") + hold(6, 1), None),
        (during(hold(5, 0), hold(6, 0)), "and so did"),
        (during(hold(5, 1), hold(6, 0)), "wrote after token 6"),
        (hold(5, 0) + hold(5, 1), "wrote after token 5"),
        (hold(5, 0, FENCED) + hold(6, 1), "at most 0"),
        (hold(5, 0, FENCED_UNAWARE), "not reported lost"),
        (hold(5, 0, FENCED, ttl=1.0), "fenced before its TTL"),
    ],
)
def test_lock(events: Events, complaint: str | None) -> None:
    expect("lock", events, complaint)


def lease(*calls: tuple[str, float, str]) -> Events:
    """A lease of 10 s. Each call is (action, sent, outcome) and takes half a second."""
    rows = [[action, "k", sent, sent + 0.5, outcome] for action, sent, outcome in (("grant", 0, "ok"), *calls)]
    return call("lease", [10, rows])


@pytest.mark.parametrize(
    ("events", "complaint"),
    [
        (lease(("renew", 9.5, "gone")), None),
        (lease(("renew", 9, "gone")), "500 ms early"),
        (lease(("renew", 11, "ok"), ("inspect", 12, "gone")), "8500 ms early"),
        (lease(("renew", 9, "unknown"), ("inspect", 12, "gone")), None),
        (lease(("attach", 1, "ok"), ("read", 2, "gone")), "early"),
        (lease(("attach", 1, "unknown"), ("read", 2, "gone")), None),
        (lease(("attach", 1, "ok"), ("read", 11, "gone"), ("renew", 12, "ok")), "after it had ended"),
        (lease(("revoke", 1, "ok"), ("attach", 2, "ok")), "after it had ended"),
        (lease(("revoke", 1, "unknown"), ("attach", 2, "ok"), ("renew", 3, "gone")), None),
        (lease(("revoke", 1, "failed"), ("renew", 2, "gone")), "early"),
        (lease(("detach", 1, "ok")) + call("drain", [0, [["k", "detached"]]]), None),
        (lease(("detach", 1, "ok")) + call("drain", [0, []]), "had been detached"),
        (lease(("attach", 1, "unknown"), ("detach", 2, "ok")) + call("drain", [0, []]), None),
        (call("drain", [0, [["k", "attached"]]]), "outlived its lease"),
        (call("drain", [1, []]), "never ended"),
    ],
)
def test_leases(events: Events, complaint: str | None) -> None:
    expect("lease", events, complaint)
