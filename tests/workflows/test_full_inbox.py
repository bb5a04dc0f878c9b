"""A run that has received as many signals as one generation may."""

import asyncio
from contextlib import suppress

import aiohttp
import pytest

from kvstore.client import TooLarge
from kvstore.runs import census, control, generations
from kvstore.testing import LocalCluster
from kvstore.workflows import Workflows, compensate, continue_as_new, sleep, step, wait_signal, workflow
from kvstore.workflows.engine import full_inbox
from tests.workflows.driver import driven

LIMIT = 3
GRACE = full_inbox.GRACE_MS / 1000


@pytest.fixture(autouse=True)
def _low_limit(monkeypatch):
    for module in (control, generations, full_inbox):
        monkeypatch.setattr(module, "SIGNALS_MAX", LIMIT)


async def start_full(driver, definition, *args, name="add"):
    run_id = await driver.start(definition, *args)
    for _ in range(LIMIT):
        await driver.signal(run_id, name, 1)
    return run_id


async def refuse(driver, run_id):
    with pytest.raises(TooLarge, match="continue_as_new"):
        await driver.signal(run_id, "add", 1)


def is_deaf(run):
    return run.status == "paused" and run.error.type == "TooManySignals" and "continue_as_new" in run.error.message


@workflow(name="counter")
async def endless(total):
    while True:
        total += await wait_signal("add")


@workflow(name="counter")
async def corrected(total):
    for _ in range(LIMIT):
        if (total := total + await wait_signal("add")) > LIMIT:
            return total
    await continue_as_new(total)


@driven
async def test_a_deaf_run_pauses_until_its_code_continues_as_new(driver):
    for _ in driver.faults():
        run_id = await start_full(driver, endless, 0)
        assert is_deaf(await driver.execute(run_id, endless))
        await refuse(driver, run_id)
        await driver.retry(run_id)
        assert is_deaf(await driver.execute(run_id, endless))
        await driver.retry(run_id)
        assert (await driver.execute(run_id, corrected)).status == "waiting"
        await driver.signal(run_id, "add", 10)
        await driver.execute(run_id, corrected)
        assert await driver.result(run_id) == LIMIT + 10


@driven
async def test_a_run_whose_inbox_is_full_of_other_signals_is_counted_as_paused_and_can_be_cancelled(driver):
    undone = []

    @step
    async def undo():
        undone.append(True)

    @workflow
    async def approval():
        compensate(undo)
        await wait_signal("approve")

    run_id = await start_full(driver, approval, name="comment")
    assert is_deaf(await driver.execute(run_id, approval))
    await census.complete_index(driver.kv)
    assert (await census.take(driver.kv)).paused == {"approval": 1}
    await driver.cancel(run_id)
    assert ((await driver.execute(run_id, approval)).status, undone) == ("cancelled", [True])


@driven
async def test_a_run_that_makes_room_in_time_is_not_paused(driver):
    @workflow
    async def slow(again):
        for _ in range(LIMIT * again):
            await sleep(GRACE * 2)
            await wait_signal("add")
        for _ in range(2):
            with suppress(TimeoutError):
                await wait_signal("add", timeout=GRACE / 3)
        if again:
            await continue_as_new(False)
        return "done"

    run_id = await start_full(driver, slow, True)
    await refuse(driver, run_id)
    await driver.execute(run_id, slow)
    assert await driver.result(run_id) == "done"


@workflow
async def patient(timeout, waits):
    for _ in range(waits):
        with suppress(TimeoutError):
            await wait_signal("approve", timeout=timeout)
    return "expired"


@driven
async def test_a_wait_with_a_timeout_lasts_while_no_sender_is_refused(driver):
    run_id = await start_full(driver, patient, GRACE * 100, 2)
    await driver.execute(run_id, patient)
    assert await driver.result(run_id) == "expired"


@pytest.mark.parametrize(("timeout", "waits"), [(GRACE * 100, 1), (GRACE / 4, 8)])
@driven
async def test_a_run_with_timers_pauses_some_time_after_a_refusal(driver, timeout, waits):
    run_id = await start_full(driver, patient, timeout, waits)
    assert (await driver.execute(run_id, patient, timers=False)).status == "waiting"
    began = driver.time()
    await refuse(driver, run_id)
    assert is_deaf(await driver.execute(run_id, patient))
    assert driver.time() - began == pytest.approx(GRACE, abs=5)
    await driver.retry(run_id)  # the operator accepts the loss
    await driver.execute(run_id, patient)
    assert await driver.result(run_id) == "expired"


@driven
async def test_a_run_that_also_waits_for_a_child_goes_on(driver):
    @workflow
    async def child():
        return "done"

    @workflow
    async def parent():
        listener = asyncio.create_task(wait_signal("abort"))
        result = await child()
        listener.cancel()
        return result

    run_id = await start_full(driver, parent)
    await refuse(driver, run_id)
    assert (await driver.execute(run_id, parent, timers=False)).status == "waiting"
    await driver.execute((await driver.journal(run_id))["1"].ref, child)
    await driver.execute(run_id, parent)
    assert await driver.result(run_id) == "done"


async def test_a_refused_request_is_refused_again_under_its_idempotency_key():
    async with LocalCluster(nodes=1) as node, node.client() as kv, aiohttp.ClientSession() as http:
        for _ in range(LIMIT):
            await Workflows(kv).signal("a", "add", start=("counter",))
        for _ in range(2):
            url = f"{node.endpoints[0]}/v1/workflows/default/a/signal"
            async with http.post(url, json={"name": "add"}, headers={"Idempotency-Key": "k"}) as response:
                assert response.status == 413
                assert "continue_as_new" in await response.text()
