"""Concurrency and rate limits, on a simulated cluster."""

import asyncio
import re

from kvstore.runs import keys
from kvstore.workflows import Worker, step, wait_signal, workflow
from tests.workflows.simulated import reach, simulated


async def leftovers(kv):
    pattern = re.compile(rb"workflows/\d\d/(limit|gate|first|future|run/.*/slot$)")
    return [item.key async for item in kv.scan(prefix=keys.ROOT, keys_only=True) if pattern.match(item.key)]


async def all_clean(cluster, kv):
    async def clean():
        return not await leftovers(kv)

    await cluster.until(clean)


async def queued(cluster, runs, *ids):
    async def parked():
        return all(["limit" in ((await runs.describe(one)).waiting_for or "") for one in ids])

    await cluster.until(parked)


def gated(log, **options):
    """A workflow that logs its start, and then waits for the signal `go`."""

    @step
    async def note(label):
        log.append(label)

    @workflow(name="gated", **options)
    async def gated(label, key=None):
        await note(label)
        if await wait_signal("go") == "fail":
            raise ValueError("as asked")

    return gated


@simulated
async def test_waiters_pass_by_priority_and_then_by_arrival(cluster, kv, runs):
    flow = gated(log := [], concurrency=1)
    priorities = {"a": 0, "b": -3, "c": 7, "d": 0, "e": 1_000_000, "f": 7, "g": -1_000_000}
    for name, priority in priorities.items():
        await runs.signal(await runs.start(flow, name, id=name, priority=priority), "go")
    async with Worker(kv, [flow]):
        for name in priorities:
            await runs.result(name)
        assert "".join(log) == "ecfadbg"
        await all_clean(cluster, kv)


@simulated
async def test_a_run_keeps_its_slot_while_it_waits_and_blocks_only_its_key(cluster, kv, runs):
    flow = gated(log := [], concurrency=1, limit_key=lambda label, key: key)
    async with Worker(kv, [flow]) as worker, Worker(kv, [flow]):
        await reach(cluster, runs, await worker.runs.start(flow, "a", "x", id="a"), "waiting")
        await worker.runs.start(flow, "b", "x", id="b")
        await runs.start("gated", "c", "x", id="c")
        await kv.transact(lambda txn: runs.start_in(txn, flow, "d", "x", id="d"))
        await reach(cluster, runs, await runs.start(flow, "other", "y"), "waiting")
        await asyncio.sleep(5)
        assert log == ["a", "other"]
        assert (await runs.describe("b")).waiting_for == "concurrency limit"
        for holder, successor in "ab", "bc", "cd":
            await runs.signal(holder, "go")
            await reach(cluster, runs, successor, "waiting")
            assert log[-1] == successor


@simulated
async def test_no_period_has_more_starts_than_the_rate_allows(cluster, kv, runs):
    times = []

    @step
    async def note():
        times.append(cluster.time())

    @workflow(rate_limit=(3, 5))
    async def limited():
        await note()

    async with Worker(kv, [limited]), Worker(kv, [limited]):
        for run_id in [await runs.start(limited) for _ in range(10)]:
            await runs.result(run_id)
        assert all(5 <= later - earlier < 5.5 for earlier, later in zip(times, times[3:], strict=False))
        await all_clean(cluster, kv)
