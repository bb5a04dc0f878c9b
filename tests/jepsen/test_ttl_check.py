"""The TTL checker accepts correct histories and names the violation in each incorrect one. Times are milliseconds."""

import dataclasses
from typing import Any

import pytest

from jepsen.checker.formats.jsonl import Reader
from jepsen.checker.history import pair
from jepsen.sim import plan, swarm
from jepsen.sim.simulation import run_plan
from jepsen.sim.workloads import SIMULATED
from jepsen.workloads.ttl_check import MISSING, REBOOT, TtlCheck
from tests.jepsen.scripted_histories import history

Steps = list[tuple[Any, ...]]


def op(at: int, f: str, result: Any, argument: Any = None, outcome: str = "ok") -> Steps:
    return [(at, "invoke", f, 7, argument, at), (at, outcome, f, 7, result, at + 10)]


def put(at: int, ttl: float | None, value: int, outcome: str = "ok") -> Steps:
    return op(at, "put", value, [ttl, value, "put"], outcome)


def renew(at: int, ttl: float | None, outcome: str = "ok") -> Steps:
    return op(at, "renew", True, [ttl], outcome)


def events(arrival: int, *values: int | None, error: str | None = None) -> Steps:
    return op(59_990, "poll", [[[7, value, 60 - arrival / 1_000] for value in values], error])


def fault(at: int, f: str, clock_ms: int) -> Steps:
    return [("nemesis", "info", f, None, ["n1", clock_ms], at)]


PUT = put(0, 1.0, 1)
EMPTY = op(50_000, "drain", [])

VALID = [
    PUT + fault(100, REBOOT, 100) + op(500, "ttl", 0.3) + op(800, "read", MISSING),
    PUT + fault(100, REBOOT, 0) + fault(200, "clock", 2_000) + op(300, "read", MISSING),
    PUT + op(500, "read", 1) + op(600, "ttl", 0.4) + op(995, "read", MISSING) + EMPTY + events(1_001, 1, None),
    PUT + renew(500, 0.1) + events(601, 1, None),
    PUT + renew(500, 2.0, "info") + op(1_000, "read", MISSING) + events(1_001, 1, None),
    PUT + renew(500, None, "info") + op(50_000, "drain", [[7, 1, None]]) + events(5, 1),
    PUT + put(1_100, 1.0, 2) + renew(1_200, None) + events(1_300, 1, None, 2),
    put(0, None, 1, "info") + op(100, "read", MISSING) + EMPTY,
    put(0, 0.1, 1, "info") + put(500, None, 2) + op(700, "read", MISSING) + events(700, 2, 1, None),
]
INVALID = [
    ("early", PUT + fault(100, REBOOT, 0) + op(980, "read", MISSING)),
    ("early", PUT + fault(100, REBOOT, 100) + op(700, "read", MISSING)),
    ("early", PUT + fault(200, "clock", 2_000) + op(300, "read", MISSING) + fault(400, REBOOT, 100)),
    ("0.0100 s early", PUT + op(980, "read", MISSING)),
    ("early", PUT + op(500, "renew", MISSING, [0.1])),
    ("0.0010 s early", PUT + events(999, 1, None)),
    ("early", PUT + renew(500, 0.1, "fail") + events(700, 1, None)),
    ("early", PUT + renew(500, 1.0) + events(1_100, 1, None)),
    ("early", PUT + renew(500, 1.0) + op(1_100, "ttl", MISSING)),
    ("early", PUT + put(500, 1.0, 2) + events(1_100, 1, 2, None)),
    ("without a TTL", PUT + renew(500, None) + events(1_100, 1, None)),
    ("without a TTL", PUT + put(500, None, 2) + op(1_100, "read", MISSING)),
    ("wrong remaining time", PUT + op(500, "ttl", None)),
    ("wrong remaining time", PUT + op(500, "ttl", 0.2)),
    ("wrong remaining time", PUT + op(500, "ttl", 2.0)),
    ("wrong remaining time", PUT + renew(100, None) + op(500, "ttl", 0.5)),
    ("overwritten", PUT + put(500, None, 2) + op(600, "read", 1)),
    ("after its delete event", PUT + events(1_100, 1, None) + op(70_000, "read", 1)),
    ("never expired", PUT + op(50_000, "drain", [[7, 1, 0.001]]) + events(5, 1)),
    ("without a delete event", PUT + EMPTY + events(5, 1)),
    ("lacks a put event", PUT + EMPTY),
    ("repeated", PUT + events(1_100, 1, None, None)),
    ("without cause", PUT + EMPTY + events(5, error="COMPACTED")),
]


@pytest.mark.parametrize("steps", VALID)
def test_valid_history(steps: Steps) -> None:
    assert TtlCheck(history(*steps)).run() == []


@pytest.mark.parametrize(("violation", "steps"), INVALID)
def test_invalid_history(violation: str, steps: Steps) -> None:
    (complaint,) = TtlCheck(history(*steps)).run()
    assert violation in complaint.text


@pytest.mark.slow
def test_a_healthy_cluster_expires_keys_within_a_second() -> None:
    options = dataclasses.replace(swarm.draw(1, ("ttl",), ()), fault_seconds=4.0, rate=60.0, loss=0.0, nodes=3)
    result = run_plan(plan.draw(options, SIMULATED, {}))
    check = TtlCheck(pair(Reader().events(result.histories["ttl"].splitlines(keepends=True))))
    assert result.problems == check.run() == []
    assert check.counts["expiries"] > 10
    assert 0 < check.counts["late_ms_max"] < 1_000
