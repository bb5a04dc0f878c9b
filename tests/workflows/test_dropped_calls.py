"""A call that is dropped without `await` pauses its run, or fails the step that dropped it."""

import asyncio
import gc
from contextlib import suppress

import pytest

from kvstore.workflows import compensate, continue_as_new, patched, sleep, step, wait_signal, workflow
from tests.workflows.driver import driven

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

done = []


@pytest.fixture(autouse=True)
def forget():
    done.clear()


@step(retries=0)
async def do(what):
    if what == "fail":
        raise ConnectionError
    done.append(what)


@workflow
async def child():
    pass


async def helper():
    await do("charge")


@pytest.mark.parametrize(
    ("call", "name"),
    [
        (lambda: do("charge"), "step 'do'"),
        (child, "workflow 'child'"),
        (helper, "helper()"),
        (lambda: sleep(60), "sleep()"),
        (continue_as_new, "continue_as_new()"),
    ],
)
@driven
async def test_the_run_pauses_before_its_next_call(driver, call, name):
    @workflow
    async def order():
        await do("reserve")
        call()
        await do("ship")

    run_id = await driver.start(order)
    for _ in range(2):
        record = await driver.execute(run_id, order)
        assert (record.status, done) == ("paused", ["reserve"])
        assert f"calls {name}, but never awaits it" in record.error.message
        await driver.retry(run_id)


async def kept_until_the_end():
    receipt = do("charge")  # noqa: F841
    await sleep(60)


async def in_a_handler():
    try:
        await do("fail")
    except ConnectionError:
        do("charge")


async def in_a_task_at_the_end():
    asyncio.create_task(do("charge"))  # noqa: RUF006


async def a_child_in_the_background():
    asyncio.create_task(child())  # noqa: RUF006
    await do("ship")


async def a_gather_without_await():
    asyncio.gather(child(), child())
    await do("ship")


async def a_failure_in_the_background():
    asyncio.create_task(do("fail"))  # noqa: RUF006
    await sleep(60)


@pytest.mark.parametrize(
    "code",
    [
        *(kept_until_the_end, in_a_handler, in_a_task_at_the_end),
        *(a_child_in_the_background, a_gather_without_await, a_failure_in_the_background),
    ],
)
@driven
async def test_a_run_does_not_complete_without_its_work(driver, code):
    record = await driver.execute(await driver.start(flow := workflow(code)), flow)
    assert (record.status, "never awaits it" in record.error.message) == ("paused", True)


@pytest.mark.parametrize("call", [lambda: do("check"), child, lambda: wait_signal("approved"), lambda: patched("new")])
@pytest.mark.parametrize("test", [bool, lambda answer: answer != "rejected"])
@driven
async def test_a_call_that_is_taken_for_its_result_pauses_the_run_before_it_acts(driver, call, test):
    @workflow
    async def payout():
        answer = call()
        if test(answer):
            await do("pay")

    record = await driver.execute(await driver.start(payout), payout)
    assert (record.status, done) == ("paused", [])


@pytest.mark.parametrize(("strict", "status"), [(None, "paused"), (False, "completed")])
@driven
async def test_a_step_that_drops_any_coroutine_fails_unless_the_checks_are_off(driver, strict, status):
    @step
    async def pay():
        asyncio.sleep(0)

    @workflow(strict=strict)
    async def order():
        await pay()

    assert (await driver.execute(await driver.start(order), order)).status == status


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("goes_on", [False, True])
@driven
async def test_a_cancellation_rolls_the_paused_run_back(driver, goes_on, force):
    @workflow
    async def order():
        compensate(do, "release")
        await do("reserve")
        do("charge")
        if goes_on:
            await do("ship")

    await driver.execute(run_id := await driver.start(order), order)
    await driver.cancel(run_id, force=force)
    assert ((await driver.execute(run_id, order)).status, done) == ("cancelled", ["reserve", "release"])


@driven
async def test_adding_the_await_continues_the_run(driver):
    @workflow
    async def order():
        await (do("charge") if "corrected" in done else (do("charge"), asyncio.sleep(0))[1])
        await sleep(60)
        await do("ship")

    run_id = await driver.start(order)
    assert (await driver.execute(run_id, order)).status == "paused"
    done.append("corrected")
    await driver.retry(run_id)
    assert ((await driver.execute(run_id, order)).status, done) == ("completed", ["corrected", "charge", "ship"])


async def passed_by_a_failure():
    with suppress(ConnectionError):
        for call in [do("fail"), do("next")]:
            await call


async def passed_by_a_timeout():
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            for call in [wait_signal("never"), do("next")]:
                await call


async def closed():
    do("next").close()


async def cancelled_before_it_began():
    asyncio.create_task(do("next")).cancel()


async def collected():
    """Its cycle stands for the garbage of any other code."""
    cycle = [do("next")]
    cycle.append(cycle)
    del cycle
    gc.collect()


async def losers_of_a_race():
    await asyncio.wait([asyncio.create_task(child()), asyncio.create_task(do("ship"))], return_when="FIRST_COMPLETED")


async def others_of_a_failed_gather():
    with suppress(ConnectionError):
        await asyncio.gather(asyncio.gather(child()), do("fail"))


async def a_reminder_in_the_background():
    async def remind():
        await do("remind")
        await sleep(3600)

    asyncio.create_task(remind())  # noqa: RUF006
    await sleep(60)


async def a_failure_that_was_looked_at():
    task = asyncio.create_task(do("fail"))
    await sleep(60)
    assert task.exception()


@pytest.mark.parametrize(
    "code",
    [
        *(passed_by_a_failure, passed_by_a_timeout, closed, cancelled_before_it_began, collected),
        *(losers_of_a_race, others_of_a_failed_gather, a_reminder_in_the_background, a_failure_that_was_looked_at),
    ],
)
@driven
async def test_other_calls_that_never_run_are_no_mistake(driver, code):
    assert (await driver.execute(await driver.start(flow := workflow(code)), flow)).status == "completed"


@driven
async def test_a_run_that_has_gone_on_under_an_earlier_release_finishes(driver):
    @workflow
    async def order():
        if "upgraded" in done:
            do("charge")
        await sleep(60)

    await driver.execute(run_id := await driver.start(order), order, timers=False)
    done.append("upgraded")
    assert (await driver.execute(run_id, order)).status == "completed"


@pytest.mark.parametrize("kind", ["plain", "async", "transactional"])
@driven
async def test_a_step_that_drops_a_call_fails_at_once(driver, kind):
    def plain(*txn):
        for one in txn:
            one.put("checkout", b"")
        done.append("attempt")
        do("charge")

    async def asynchronous():
        plain()

    checkout = step(asynchronous if kind == "async" else plain, name="checkout", transactional=kind == "transactional")

    @workflow
    async def order():
        compensate(do, "release")
        await checkout()

    record = await driver.execute(await driver.start(order), order)
    assert (record.status, record.error.type, done) == ("paused", "DroppedCall", ["attempt"])
    assert await driver.kv.get("checkout") is None
