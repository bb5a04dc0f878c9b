"""Workers of the previous release share runs with this one's, as in a rolling deployment or a rollback."""

import asyncio
import itertools

import pytest

from kvstore.client import QuotaExceeded
from kvstore.recipes import Queue
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows
from tests.upgrade import (
    backlog_program,
    cancellation_program,
    hurried_program,
    scheduled_program,
    stream_program,
    validated_program,
    wait_for_program,
)
from tests.upgrade.clusters import python
from tests.upgrade.libraries import both_libraries
from tests.upgrade.programs import PREVIOUS, environment_of

pytestmark = pytest.mark.slow


async def test_runs_pass_between_the_releases_in_every_order():
    async with both_libraries(PREVIOUS, validated_program) as (_, old, new):
        for batch, (starter, first, second) in zip("abcdefgh", itertools.product((old, new), repeat=3), strict=True):
            await starter("start", batch)
            await first("work", batch)
            await starter("signal", batch)
            assert await second("work", batch) == {batch: validated_program.RESULTS}


async def test_a_run_that_uses_wait_for_passes_between_the_pythons():
    async with both_libraries(PREVIOUS, wait_for_program) as (_, old, new):
        for batch, workers in {"a": (old, new), "b": (new, old)}.items():
            await new("start", batch)
            await workers[0]("work", batch)
            for worker in (workers[1], *workers):
                await new("signal", batch)
                states = await worker("work", batch)
            assert states == {batch: {"timed": [[0, 1, [2, [3, 4], 5], 6], True]}}


async def test_it_finishes_a_cancellation():
    async with both_libraries(PREVIOUS, cancellation_program) as (kv, old, new):
        await new("start", "a")
        await new("work", "a")
        await Workflows(kv).cancel("a-handled")
        assert await new("work", "a") == {"a": {"handled": "waiting: None"}}
        await new("signal", "a")
        assert await old("work", "a") == {"a": {"handled": "cancelled: None"}}
        assert (await Workflows(kv).describe("a-handled")).timeline[-1].name == "refund"


async def test_it_pauses_a_run_that_has_awaited_a_cancelled_step():
    async with both_libraries(PREVIOUS, hurried_program) as (kv, old, new):
        for command in ("start", "work", "signal"):
            await new(command, "a")
        assert (await old("work", "a"))["a"]["hurried"].startswith("paused")
        await Workflows(kv).retry("a-hurried")
        assert await new("work", "a") == {"a": {"hurried": "reserved"}}


async def test_it_pauses_a_fork_that_inherits_compensations():
    async with both_libraries(PREVIOUS) as (kv, old, new):
        for command in ("start", "work", "signal"):
            await new(command, "source")
        *earlier, last = (await new("work", "source"))["source"]["ordinary"]
        await Workflows(kv).fork("source-ordinary", from_step="failing_child", fork_id="fork-ordinary")
        await old("start", "fork")  # the batch's other runs
        await old("work", "fork")
        assert "release 0.7.0 or later" in (await Workflows(kv).describe("fork-ordinary")).error.message
        await Workflows(kv).retry("fork-ordinary")
        assert (await new("work", "fork"))["fork"]["ordinary"] == [*earlier, last + 2]


async def test_it_continues_a_stream():
    async with both_libraries(PREVIOUS, stream_program) as (kv, old, new):
        for command in ("start", "work", "signal"):
            await new(command, "a")
        assert await old("work", "a") == {"a": {"streaming": "went"}}
        assert [value async for value in Workflows(kv).stream("a-streaming", "out")] == ["a-streaming", "went"]


async def test_it_serves_a_schedule():
    async with both_libraries(PREVIOUS, scheduled_program) as (kv, old, _), asyncio.timeout(60):
        runs = Workflows(kv)
        await runs.schedule("greeting", scheduled_program.greet, "Ada", cron="* * * * * *")
        for batch in map(str, itertools.count()):  # the worker runs until each batch is done
            await old("start", batch)
            await old("work", batch)
            tick = (await runs.describe_schedule("greeting")).last_run
            if tick and (await runs.describe(tick)).status == "completed":
                break
        assert await runs.result(tick) == "Hello, Ada"


async def test_it_works_off_a_backlog_on_a_full_quota():
    async with LocalCluster(1, flush_interval_ms=200) as cluster, cluster.client(timeout=4) as kv:

        async def is_full():
            try:
                await kv.put("probe", "")
            except QuotaExceeded:
                return True
            return False

        await Workflows(kv).start("parent", id="begun")
        await Queue(kv, "jobs").enqueue(bytes(20_000))
        await cluster.nodes["n1"].admin.tenants.update("default", {"quota_bytes": 1})
        await cluster.until(is_full)
        assert await python(environment_of(PREVIOUS), backlog_program.__file__, *cluster.endpoints) == "20000 done\n"
        assert await is_full()
