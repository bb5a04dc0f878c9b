"""In workflow code, `TaskGroup` and `asyncio.timeout` neither invent a cancellation nor lose one."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.workflows import compensate, step, wait_signal, workflow
from tests.workflows.driver import driven

sent = []


@step(retries=0)
async def send(text):
    if text == "bad":
        raise ValueError(text)
    sent.append(text)


async def send_in_a_group():
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(send("bad"))


async def wait_briefly():
    for seconds in (1, 0):
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await wait_signal("never")


async def timeout_after_a_group():
    await send_in_a_group()
    await wait_briefly()


async def group_within_a_timeout():
    with suppress(TimeoutError):
        async with asyncio.timeout(60):
            await send_in_a_group()
            await wait_signal("never")


async def timeout_in_the_cleanup_of_another():
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            try:
                await wait_signal("never")
            finally:
                await wait_briefly()
                await send("cleanup")


async def group_in_a_branch_that_is_left_behind():
    async def branch():
        await send_in_a_group()
        await wait_signal("never")

    await asyncio.wait([asyncio.create_task(branch())], timeout=60)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (timeout_after_a_group, []),
        (group_within_a_timeout, []),
        (timeout_in_the_cleanup_of_another, ["cleanup"]),
        (group_in_a_branch_that_is_left_behind, []),
    ],
)
@driven
async def test_a_handled_cancellation_does_not_change_how_a_run_ends(driver, code, expected):
    @workflow
    async def order():
        compensate(send, "refund")
        await code()
        await send("ship")

    sent.clear()
    assert (await driver.execute(await driver.start(order), order)).status == "completed"
    assert sent == [*expected, "ship"]


@driven
async def test_a_cancelled_run_finishes_its_cleanup_and_stays_cancelled(driver):
    @workflow
    async def order():
        with suppress(TimeoutError):
            async with asyncio.timeout(600):  # expires during the cleanup, and must not swallow the cancellation
                try:
                    await wait_signal("never")
                finally:
                    await wait_briefly()
                    await send("cleanup")
                    await wait_signal("never")
        await send("ship")

    sent.clear()
    await driver.execute(run_id := await driver.start(order), order, timers=False)
    await driver.cancel(run_id)
    assert (await driver.execute(run_id, order)).status == "cancelled"
    assert sent == ["cleanup"]


async def wait_and_clean_up(cleanup):
    try:
        await wait_signal("never")
    finally:
        await cleanup()


async def group_that_is_already_failing():
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_and_clean_up(lambda: asyncio.sleep(600)))
        group.create_task(send("bad"))


async def group_whose_cleanup_fails():
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_and_clean_up(lambda: send("bad")))


async def group_whose_body_waits_too():
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_and_clean_up(lambda: send("bad")))
        await wait_signal("never")


async def group_that_fails_while_its_body_cleans_up():
    async def fail_later():
        await asyncio.sleep(300)
        await send("bad")

    async with asyncio.TaskGroup() as group:
        group.create_task(fail_later())
        await wait_and_clean_up(lambda: asyncio.sleep(600))


FAILING_GROUPS = [
    group_that_is_already_failing,
    group_whose_cleanup_fails,
    group_whose_body_waits_too,
    group_that_fails_while_its_body_cleans_up,
]


async def cancelled(driver, order):
    sent.clear()
    await driver.execute(run_id := await driver.start(order), order, timers=False)
    await driver.cancel(run_id)
    return (await driver.execute(run_id, order)).status, sent


@pytest.mark.parametrize("group", FAILING_GROUPS)
@driven
async def test_a_failing_group_loses_no_cancellation_and_no_timeout(driver, group):
    async def order():
        compensate(send, "refund")
        with suppress(ExceptionGroup):
            await group()
        await asyncio.gather(send("ship"))

    @workflow
    async def impatient():
        with suppress(TimeoutError):
            async with asyncio.timeout(60):
                with suppress(ExceptionGroup):
                    await group()
                await send("ship")
        await send("late")

    assert await cancelled(driver, workflow(order)) == ("cancelled", ["refund"])
    sent.clear()
    await driver.complete(impatient)
    assert sent == ["late"]


@pytest.mark.parametrize("group", FAILING_GROUPS)
@driven
async def test_a_cancelled_run_rolls_back_if_a_group_fails_it(driver, group):
    @workflow
    async def order():
        compensate(send, "refund")
        await group()

    assert await cancelled(driver, order) == ("failed", ["refund"])


@driven
async def test_code_can_still_catch_a_cancellation_that_passes_through_a_group(driver):
    @workflow
    async def order():
        with suppress(asyncio.CancelledError):
            async with asyncio.TaskGroup() as group:
                group.create_task(wait_and_clean_up(lambda: send("cleanup")))
        await send("ship")

    assert await cancelled(driver, order) == ("completed", ["cleanup", "ship"])


@pytest.mark.parametrize("group", FAILING_GROUPS)
@driven
async def test_cleanup_runs_whole_before_a_dropped_cancellation_is_repeated(driver, group):
    @workflow
    async def order():
        with suppress(ExceptionGroup):
            try:
                await group()
            finally:
                await send_in_a_group()
                await send("cleanup")
        await send("ship")

    assert await cancelled(driver, order) == ("cancelled", ["cleanup"])
