"""A step or child that may have begun is awaited, so that the code can register its compensation."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.runs.rules import RELEASE
from kvstore.workflows import Cancelled, Worker, compensate, current, sleep, step, wait_signal, workflow
from tests.workflows.driver import driven
from tests.workflows.simulated import reach, simulated

held, log = set(), []


@pytest.fixture(autouse=True)
def forget():
    held.clear(), log.clear()


async def _reserve(name, seconds):
    held.add(name)  # the service acts, and its answer is slow
    await asyncio.sleep(seconds)
    return name


reserve, hasty = step(_reserve, name="reserve"), step(_reserve, name="hasty", interruptible=True)


@step
async def release(name):
    held.discard(name)


@step
async def note(text):
    log.append(text)


@step(retries=0)
async def bad():
    await asyncio.sleep(0.5)
    raise ValueError


async def book(name="a", how=reserve):
    compensate(release, await how(name, 2))


async def in_timeout(how=reserve):
    async with asyncio.timeout(1):
        await book(how=how)
        await note("not reached")


async def in_wait_for():
    compensate(release, await asyncio.wait_for(reserve("a", 2), 1))
    raise TimeoutError


async def in_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(book())
        group.create_task(bad())


async def in_the_body_of_a_group():
    async with asyncio.timeout(1), asyncio.TaskGroup() as group:
        group.create_task(wait_signal("never"))
        await book()


async def before_a_queue():
    async with asyncio.timeout(1):
        await book()
        await asyncio.Queue().get()


async def before_a_task_with_another_step():
    async with asyncio.timeout(1):
        other = asyncio.create_task(reserve("b", 3))
        await book()
        compensate(release, await other)
        await note("not reached")


async def through_a_task():
    async with asyncio.timeout(1):
        await asyncio.create_task(book())
        await wait_signal("never")


async def gathered_tasks():
    async with asyncio.timeout(1):
        await asyncio.gather(book("a"), book("b"))
        await note("not reached")


async def gathered_results():
    async with asyncio.timeout(1):
        first, others = await asyncio.gather(reserve("a", 0.5), asyncio.gather(reserve("b", 2), reserve("c", 3)))
        for name in (first, *others):
            compensate(release, name)
        await note("not reached")


async def timeout_in_cleanup():
    try:
        pass
    finally:
        async with asyncio.timeout(1):
            await book()
            await wait_signal("never")


async def before_cleanup():
    async with asyncio.timeout(1):
        try:
            await book()
        finally:
            await asyncio.gather(note("cleanup"))
        await note("not reached")


async def before_cleanup_that_awaits_a_task():
    async with asyncio.timeout(1):
        helper = asyncio.create_task(sleep(100))
        try:
            await book()
        finally:
            helper.cancel()
            with suppress(Cancelled):
                await helper
            await note("cleanup")
        await note("not reached")


@pytest.mark.parametrize(
    "code",
    [
        *(in_timeout, in_wait_for, in_group, in_the_body_of_a_group, before_a_queue, before_a_task_with_another_step),
        *(through_a_task, gathered_tasks, gathered_results, timeout_in_cleanup),
        *(before_cleanup, before_cleanup_that_awaits_a_task),
    ],
)
@driven
async def test_every_reservation_is_released_whichever_write_a_crash_follows(driver, code):
    @workflow
    async def trip():
        await code()

    for _ in driver.faults(("crash after",)):
        held.clear(), log.clear()
        record = await driver.execute(await driver.start(trip), trip)
        cleanup = {"cleanup"} if code.__name__.startswith("before_cleanup") else set()
        assert (record.status, held, set(log)) == ("failed", set(), cleanup)
    assert RELEASE in await driver.journal(record.id)


@driven
async def test_an_interruptible_step_is_cut_short(driver):
    @workflow
    async def trip():
        await in_timeout(hasty)

    assert (await driver.execute(await driver.start(trip), trip)).error.type == "TimeoutError"
    assert held == {"a"}


@pytest.mark.parametrize("by", ["wait_for", "a failure"])
@driven
async def test_a_step_that_has_seen_its_cancellation_gives_no_partial_result(driver, by):
    @step
    async def count():
        while not current().cancelled:  # noqa: ASYNC110
            await asyncio.sleep(0.3)
        return "partial"

    async def use():
        await note(await count())

    @workflow
    async def job():
        await (asyncio.wait_for(use(), 1) if by == "wait_for" else asyncio.gather(use(), bad()))

    assert ((await driver.execute(await driver.start(job), job)).status, log) == ("failed", [])


@driven
async def test_a_step_that_waits_for_its_retry_is_not_started_again(driver):
    @step(retries=None, backoff=10)
    async def flaky():
        log.append("attempt")
        raise ConnectionError

    @workflow
    async def job():
        with suppress(TimeoutError):
            await asyncio.wait_for(flaky(), 5)
        await sleep(100)

    await driver.complete(job)
    assert log == ["attempt"]


@driven
async def test_a_retry_repeats_the_steps_that_a_failure_stopped_and_keeps_the_others(driver):
    @step
    async def polite():
        log.append("polite")
        await asyncio.sleep(2)
        return current().cancelled

    @step(retries=0)
    async def once():
        await asyncio.sleep(0.5)
        if "fixed" not in log:
            raise ValueError

    @workflow
    async def job():
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one) for one in (polite(), reserve("a", 3), once())]
        return [task.result() for task in tasks]

    run_id = await driver.start(job)
    assert (await driver.execute(run_id, job)).status == "failed"
    held.clear(), log.append("fixed")
    await driver.retry(run_id)
    await driver.execute(run_id, job)
    assert (await driver.result(run_id), held, log.count("polite")) == ([False, "a", None], set(), 2)


@workflow
async def payment(name, seconds):
    return await reserve(name, seconds)


@workflow
async def parent(name, seconds):
    compensate(release, await payment(name, seconds))
    await sleep(3600)


@workflow
async def fan_out(name, seconds):
    for one in await asyncio.gather(payment(name, seconds), payment(f"{name} too", seconds + 1)):
        compensate(release, one)
    await sleep(3600)


@workflow
async def alone(name, seconds):
    compensate(release, await reserve(name, seconds))
    await sleep(3600)


@simulated
async def test_a_cancelled_run_shows_and_awaits_its_step_or_child(cluster, kv, runs):
    async with Worker(kv, [alone, parent, fan_out, payment]):
        for one, awaited in ((alone, "step 'reserve'"), (parent, "child 'payment'"), (fan_out, "child 'payment'")):
            run_id = await runs.start(one, one.name, 20)
            for _ in range(3):
                await asyncio.sleep(5)
                await runs.cancel(run_id)
            assert (await runs.describe(run_id)).waiting_for == awaited
            await reach(cluster, runs, run_id, "cancelled")
            assert not held


@simulated
async def test_force_passes_down_to_children(cluster, kv, runs):
    async with Worker(kv, [parent, payment]):
        run_id = await runs.start(parent, "a", 10_000)
        for force in (False, True):
            await asyncio.sleep(2)
            await runs.cancel(run_id, force=force)
        await asyncio.sleep(2)
        assert ([run.status for run in await runs.list()], held) == (["cancelled"] * 2, {"a"})


def test_a_transactional_step_cannot_be_interruptible():
    with pytest.raises(ValueError, match="cannot be interruptible"):
        step(_reserve, transactional=True, interruptible=True)
