"""`kvctl bench` reports correct figures in the documented format, and cleans up.

Short runs against a real cluster are compared with the store's own counters.
"""

import asyncio
import random

import pytest

from kvstore.base.errors import Overloaded
from kvstore.cli.benchmark.bench import latency_json
from kvstore.cli.benchmark.histogram import Histogram
from kvstore.cli.benchmark.load import Load
from kvstore.cli.benchmark.workloads import KEY_PREFIX, WORKLOADS, Kind, LoadPlan
from tests.cli.conftest import Kvctl

SHORT = ("--duration", "1", "--warmup", "0.05", "--clients", "8", "--keys", "300", "--value-size", "20")


@pytest.mark.slow
@pytest.mark.parametrize("workload", list(WORKLOADS))
def test_every_workload_runs_and_reports(ctl: Kvctl, workload: str) -> None:
    reported = ctl.json("bench", "--workload", workload, *SHORT)
    assert reported["errors"] == 0
    assert reported["operations"] > 0
    assert reported["ops_per_second"] == pytest.approx(reported["operations"] / reported["seconds"], rel=0.01)
    latency = reported["latency_ms"]
    assert 0 < latency["p50"] <= latency["p90"] <= latency["p99"] <= latency["p99_9"] <= latency["max"]
    assert sum(part["operations"] for part in reported["by_operation"].values()) == reported["operations"]
    assert (reported["workload"], reported["clients"], reported["keys"], reported["value_size"]) == (
        workload,
        8,
        300,
        20,
    )
    assert set(reported["by_operation"]) <= {kind.name.lower() for kind, _ in WORKLOADS[workload].shares}
    assert ctl.json("scan")["items"] == []


def test_the_store_counted_at_least_as_many_writes(ctl: Kvctl) -> None:
    """Every measured put advances the revision, as do the unmeasured ones during warm-up and at the end."""
    before = ctl.json("put", "probe", "x")["revision"]
    reported = ctl.json("bench", "--workload", "put", *SHORT, "--keep")
    after = ctl.json("put", "probe", "x")["revision"]
    assert reported["operations"] <= after - before - 1
    kept = ctl.json("scan", "--limit", "1000")["items"]
    assert 0 < sum(item["key"].startswith(KEY_PREFIX.decode()) for item in kept) <= 300
    assert all(len(item.get("value_base64", item.get("value"))) > 0 for item in kept)


def test_the_table_for_people(ctl: Kvctl) -> None:
    shown = ctl("bench", "--workload", "mixed", *SHORT).stdout
    assert shown.startswith("mixed: 8 callers, 300 keys (uniform), values of 20 bytes")
    assert "operations a second, 0 errors" in shown
    assert [line.split()[0] for line in shown.splitlines() if line][2:] == [
        "OPERATION",
        shown.splitlines()[4].split()[0],
        "read",
        "update",
        "all",
    ]


class Refusing:
    """A fake client that rejects every third call with Overloaded."""

    def __init__(self) -> None:
        self.calls = 0
        self.enough = asyncio.Event()

    async def get(self, key: bytes) -> bytes:
        self.calls += 1
        number = self.calls
        if number >= 30:
            self.enough.set()
        await asyncio.sleep(0)
        if number % 3 == 0:
            raise Overloaded
        return b""


async def test_errors_are_counted_by_code_and_not_as_operations() -> None:
    client = Refusing()
    plan = LoadPlan(WORKLOADS["get"], 10, "uniform", random.Random(1))
    load = Load(client, plan, clients=5, value_size=1, rng=random.Random(1))  # type: ignore[arg-type]
    running = asyncio.create_task(load.run())
    await client.enough.wait()
    load.stop()
    await running
    tally = load.begin_interval()
    assert tally.errors == {"OVERLOADED": client.calls // 3}
    assert tally.operations == client.calls - client.calls // 3
    assert tally.latencies[Kind.READ].count == tally.operations


async def test_an_error_that_is_not_the_store_s_ends_the_run() -> None:
    class Broken:
        def get(self, key: bytes) -> None:
            raise TypeError("a bug")

    plan = LoadPlan(WORKLOADS["get"], 10, "uniform", random.Random(1))
    load = Load(Broken(), plan, clients=2, value_size=1, rng=random.Random(1))  # type: ignore[arg-type]
    with pytest.raises(ExceptionGroup) as caught:
        await load.run()
    assert caught.group_contains(TypeError)


def test_intervals_split_what_is_counted() -> None:
    plan = LoadPlan(WORKLOADS["get"], 10, "uniform", random.Random(1))
    load = Load(Refusing(), plan, clients=1, value_size=1, rng=random.Random(1))  # type: ignore[arg-type]
    load.tally.latencies[Kind.READ].record(5)
    first = load.begin_interval()
    load.tally.latencies[Kind.SCAN].record(7)
    second = load.begin_interval()
    assert (first.operations, second.operations) == (1, 1)
    assert second.together().maximum == 7


def test_latencies_are_in_milliseconds() -> None:
    histogram = Histogram()
    histogram.record(2_000_000)
    assert latency_json(histogram) == dict.fromkeys(("p50", "p90", "p99", "p99_9", "max", "mean"), 2.0)
