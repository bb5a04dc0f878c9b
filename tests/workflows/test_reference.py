"""The example of each rule in docs/workflows-reference.md does what its comments say."""

import asyncio
import re
import sys
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from pydantic import SecretStr

from kvstore.testing import ThreadedCluster
from kvstore.workflows import (
    PayloadError,
    RunCancelled,
    RunPaused,
    Worker,
    Workflows,
    current,
    emit,
    step,
    workflow,
)
from tests.workflows.simulated import reach, simulated

RULES = (Path(__file__).parents[2] / "docs" / "workflows-reference.md").read_text().split("\n## ")[2]
EXAMPLES = dict(re.findall(r"^### ([^\n]*)\n.*?```python\n(.*?)```", RULES, re.DOTALL | re.MULTILINE))

done, broken = [], set()


@pytest.fixture(autouse=True)
def forget():
    done.clear(), broken.clear()


def stub(name, seconds=0):
    async def function(*args):
        await asyncio.sleep(seconds)
        if name in broken:
            raise ValueError(args)
        done.append(name)
        return "declined" if args == (0,) else name

    return step(function, name=name, retries=0)


def example(rule):
    """Its steps stand in for those of the page's shop.py, so that they can be slow and can fail."""
    steps = {name: stub(name) for name in ("release", "charge", "refund", "pay_driver", "ship", "log_in")}
    with mock.patch.dict(sys.modules, shop=SimpleNamespace(reserve=stub("reserve", 30), **steps)):
        exec(EXAMPLES[rule], names := {"__name__": __name__})
    return names


def test_there_are_nine_rules():
    assert len(EXAMPLES) == RULES.count("\n### ") == 9


@simulated
async def test_cancellation(cluster, kv, runs):
    async with Worker(kv, [trip := example("Cancellation")["trip"]]):
        await reach(cluster, runs, run_id := await runs.start(trip, "7A"), "running")
        await asyncio.sleep(1)
        await runs.cancel(run_id)
        with pytest.raises(RunCancelled):
            await runs.result(run_id)
    assert done == ["reserve", "release"]


@simulated
async def test_failures_and_bugs(cluster, kv, runs):
    async with Worker(kv, [ride := example("Failures and bugs")["ride"]]):
        await reach(cluster, runs, await runs.start(ride, 5), "paused")
        assert done == ["charge"]
        await reach(cluster, runs, await runs.start(ride, 0), "failed")
        assert done == ["charge", "charge", "refund"]


@simulated
async def test_compensations(cluster, kv, runs):
    broken.update({"ship", "refund"})
    async with Worker(kv, [order := example("Compensations")["order"]]):
        await reach(cluster, runs, run_id := await runs.start(order, 5), "paused")
        broken.clear()
        await runs.retry(run_id)
        await reach(cluster, runs, run_id, "failed")
    assert done == ["charge", "refund"]


@simulated
async def test_values(cluster, kv, runs):
    async with Worker(kv, [invoice := example("Values")["invoice"]]):
        assert await runs.result(await runs.start(invoice, 3)) == Decimal("59.97")


@simulated
async def test_secrets(cluster, kv, runs):
    class Reverse:
        encode = decode = staticmethod(lambda data: data[::-1])

    broken.add("log_in")
    sync = example("Secrets")["sync"]
    with pytest.raises(PayloadError, match="codec"):
        await runs.start(sync, SecretStr("hunter2"))
    async with Worker(kv, [sync], codec=Reverse()) as worker:
        await reach(cluster, runs, run_id := await worker.runs.start(sync, SecretStr("hunter2")), "failed")
    error = (await runs.describe(run_id)).error
    assert (error.type, error.message) == ("ValueError", "<encoded>")


@simulated
async def test_dropped_work(cluster, kv, runs):
    async with Worker(kv, [checkout := example("Dropped work")["checkout"]]):
        await reach(cluster, runs, await runs.start(checkout, 5), "paused")
    assert done == []


def test_forks_streams_and_schedules():
    @step(backoff=0)
    def answer():
        emit("answer", "Pay 10")
        if current().attempt == 1:
            raise ConnectionError
        emit("answer", "0 euros.")

    @workflow
    async def chat():
        await answer()

    order = example("Compensations")["order"]
    with ThreadedCluster(1) as cluster, cluster.sync_client() as kv, Worker(kv, [order, chat]):
        runs = Workflows(kv)
        runs.result(runs.start(order, 5, id="order-17"))
        broken.add("ship")
        with pytest.raises(RunPaused):
            example("Forks")["ship_again"](runs, "order-17")
        assert done == ["charge", "ship"]
        assert example("Streams")["answer"](runs, runs.start(chat)) == "Pay 100 euros."
        example("Schedules")["subscribe"](runs, "ada")
        assert runs.describe_schedule("digest/ada").timezone == "Asia/Calcutta"
