"""`Worker.check` reports what a deployment would do to unfinished runs, and changes nothing."""

import asyncio
import logging

from kvstore.workflows import FailRun, Worker, compensate, current, patched, sleep, step, wait_signal, workflow
from tests.workflows.simulated import job, reach, simulated, work


def deployed(change=None, **options):
    @workflow(name="order", **options)
    async def order(amount: int):
        current().logger.warning("from the workflow")
        if change == "raise":
            raise KeyError("bug")
        await (sleep(0) if change == "calls" else work(0))
        await wait_signal("go")

    return order


async def verdicts(kv, *workflows):
    return {problem.id: problem.kind for problem in (await Worker(kv, workflows).check()).problems}


@simulated
async def test_each_kind_of_change_is_reported_without_any_effect(cluster, kv, runs):
    async with Worker(kv, [deployed()]):
        for run_id in ("waiting", "finished"):
            await runs.start("order", 1, id=run_id)
            await reach(cluster, runs, run_id, "waiting")
        await runs.signal("finished", "go")
        await runs.result("finished")
    await runs.start("order", 1, id="pending")
    await runs.start("other")
    before, logged = [item async for item in kv.scan(prefix="")], []
    logger = logging.getLogger("kvstore.workflows.run")
    logger.addFilter(logged.append)
    try:
        report = await Worker(kv, [deployed()]).check()
    finally:
        logger.removeFilter(logged.append)
    assert (report.ok, report.checked, report.unserved, logged) == (True, 2, {"other": 1}, [])
    assert await verdicts(kv, deployed("calls")) == {"waiting": "pause"}
    assert await verdicts(kv, deployed("raise", on_error="fail")) == {"waiting": "pause", "pending": "fail"}
    assert await verdicts(kv, deployed("raise")) == {"waiting": "pause", "pending": "pause"}
    assert await verdicts(kv, deployed(version=2)) == {"waiting": "missing"}
    assert [item async for item in kv.scan(prefix="")] == before


@simulated
async def test_a_patch_before_an_interrupted_step_is_judged_as_a_worker_would(cluster, kv, runs):
    @workflow(name="refund")
    async def old():
        await work(3600)

    @workflow(name="refund")
    async def new():
        if not await patched("audit"):
            raise KeyError("a bug in the old path")

    await runs.start("refund", id="a")
    async with Worker(kv, [old], shutdown_timeout=0):
        await reach(cluster, runs, "a", "running")
        await asyncio.sleep(1)
    assert await verdicts(kv, new) == {"a": "pause"}


@simulated
async def test_calls_of_one_step_that_change_places_are_reported(cluster, kv, runs):
    def calling(*calls):
        @step
        async def price(item):
            return item.get("cents")

        @workflow(strict=False)
        async def order():
            await asyncio.gather(*map(price, calls))
            await wait_signal("go")

        return order

    net, tax, free, gift = {"cents": 100}, {"cents": 19}, {"name": "free"}, {"name": "gift"}
    async with Worker(kv, [calling(net, tax, free, gift)]):
        await reach(cluster, runs, await runs.start("order", id="a"), "waiting")
    assert await verdicts(kv, calling(net, tax, gift, free)) == {}  # their results are equal
    assert await verdicts(kv, calling(net | {"time": 1}, tax, free, gift)) == {}
    swapped = calling(tax, net, free, gift)
    assert await verdicts(kv, swapped) == {"a": "swap"}


@simulated
async def test_children_that_change_places_are_reported(cluster, kv, runs):
    def calling(*durations):
        @workflow(strict=False)
        async def parent():
            await asyncio.gather(*map(job, durations))

        return parent

    async with Worker(kv, [calling(1, 2)]):
        await reach(cluster, runs, await runs.start("parent", id="a"), "waiting")
    assert await verdicts(kv, calling(1, 2), job) == {}
    assert await verdicts(kv, calling(2, 1), job) == {"a": "swap"}


@simulated
async def test_a_workflow_that_the_deployment_drops_is_missing(cluster, kv, runs):
    async with Worker(kv, [deployed(), job]):
        await runs.start("order", 1, id="waiting")
        assert await verdicts(kv, job) == {"waiting": "missing"}


@simulated
async def test_failures_that_the_journal_already_has_are_not_new(cluster, kv, runs):
    @step(retries=1, backoff=3600)
    async def undo():
        raise OSError

    @step(retries=0)
    async def unavailable():
        raise OSError

    @workflow
    async def rolling_back():
        compensate(undo)
        raise FailRun

    @workflow(on_error="pause")
    async def held():
        await unavailable()

    async with Worker(kv, [rolling_back, held]):
        await reach(cluster, runs, await runs.start(rolling_back), "waiting")
        await reach(cluster, runs, await runs.start(held), "paused")
    report = await Worker(kv, [rolling_back, held]).check()
    assert (report.checked, report.problems) == (2, [])


@simulated
async def test_another_service_that_shares_a_workflow_is_not_judged(cluster, kv, runs):
    @workflow
    async def ship():
        await wait_signal("packed")

    async with Worker(kv, [deployed(), job]), Worker(kv, [ship, job]):
        await runs.start(ship)
        report = await Worker(kv, [deployed(), job]).check()
    assert (report.ok, report.unserved) == (True, {"ship": 1})


@simulated
async def test_a_limit_key_is_tried_on_the_runs_that_will_need_it(cluster, kv, runs):
    async with Worker(kv, [deployed()]):
        await reach(cluster, runs, await runs.start("order", 1, id="begun"), "waiting")
    await runs.start("order", 1, id="pending")
    assert await verdicts(kv, deployed(concurrency=1, limit_key=lambda amount: amount)) == {}
    assert await verdicts(kv, deployed(concurrency=1, limit_key=lambda amount: amount["a"])) == {"pending": "pause"}


@simulated
async def test_an_unread_signal_that_would_be_rejected_is_reported(cluster, kv, runs):
    def waiting_for(kind):
        @workflow
        async def flow():
            await wait_signal("go", type=kind)

        return flow

    await runs.signal("a", "go", "text", start=("flow",))
    assert await verdicts(kv, waiting_for(str)) == {}
    assert await verdicts(kv, waiting_for(int)) == {"a": "reject"}


@simulated
async def test_the_next_run_of_a_stored_schedule_is_checked(cluster, kv, runs):
    @workflow(name="order")
    async def needs_more(amount: int, currency: str): ...

    for name in ("yearly", "paused"):
        await runs.schedule(name, "order", 1, cron="0 0 1 1 *")
    await runs.pause_schedule("paused")
    await runs.schedule("foreign", "other", cron="0 0 1 1 *")
    report = await Worker(kv, [deployed()]).check()
    assert (report.ok, report.checked, report.unserved) == (True, 1, {"other": 1})
    [(run_id, kind)] = (await verdicts(kv, needs_more)).items()
    assert (run_id.partition("@")[0], kind) == ("schedule:yearly", "pause")
    assert await runs.list() == []
