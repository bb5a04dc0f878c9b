"""`on_error="pause"` stops a run before anything is undone."""

import asyncio

import pytest

from kvstore.runs import control
from kvstore.workflows import FailRun, RunConflict, compensate, current, sleep, step, wait_signal, workflow
from tests.workflows.driver import driven


class Shop:
    def __init__(self, *broken):
        self.broken, self.calls = set(broken), []

    @step(retries=1, backoff=0)
    async def do(self, name, seconds=0):
        await asyncio.sleep(seconds)
        self.calls.append(name)
        if name in self.broken:
            raise ValueError(name)

    @workflow(on_error="pause")
    async def order(self):
        await self.do("charge")
        compensate(self.do, "refund")
        if "code" in self.broken:
            raise KeyError("bug")
        await self.do("ship")
        return "done"


@pytest.mark.parametrize(("broken", "error"), [("code", "KeyError"), ("ship", "ValueError")])
@pytest.mark.parametrize("then", ["retry", "cancel"])
@driven
async def test_a_paused_run_continues_or_rolls_back_whatever_write_fails(driver, broken, error, then):
    for _ in driver.faults(("crash before", "crash after", "response lost")):
        shop = Shop(broken)
        run_id = await driver.start(shop.order)
        record = await driver.execute(run_id, shop.order)
        assert (record.status, record.error.type) == ("paused", error)
        assert "refund" not in shop.calls
        shop.calls.clear()
        if then == "retry":
            shop.broken.clear()
        await getattr(driver, then)(run_id)
        record = await driver.execute(run_id, shop.order)
        expected = ("completed", {"ship"}) if then == "retry" else ("cancelled", {"refund"})
        assert (record.status, set(shop.calls)) == expected


@driven
async def test_a_retry_without_a_fix_makes_new_attempts_and_pauses_again(driver):
    shop = Shop("ship")
    run_id = await driver.start(shop.order)
    await driver.execute(run_id, shop.order)
    await driver.retry(run_id)
    assert (await driver.execute(run_id, shop.order)).status == "paused"
    assert shop.calls == ["charge", *["ship"] * 4]


@driven
async def test_parallel_steps_finish_and_waits_keep_their_deadlines(driver):
    shop = Shop("bad")

    @workflow(on_error="pause")
    async def flow():
        async def branch():
            await shop.do("slow", 8)
            await shop.do("next")

        await asyncio.gather(shop.do("bad"), branch(), sleep(1000))

    run_id = await driver.start(flow)
    assert (await driver.execute(run_id, flow)).status == "paused"
    assert shop.calls == ["bad", "bad", "slow"]
    timer = next(entry for entry in (await driver.journal(run_id)).values() if entry.kind == "sleep")
    shop.broken.clear()
    await driver.retry(run_id)
    assert (await driver.execute(run_id, flow, timers=False)).due_at == timer.due_at
    assert sorted(shop.calls[3:]) == ["bad", "next"]


@pytest.mark.parametrize("then", ["retry", "cancel"])
@driven
async def test_a_task_group_cancels_no_child_until_the_run_is_cancelled(driver, then):
    shop = Shop("bad")

    @workflow
    async def child():
        await wait_signal("go")

    @workflow(on_error="pause")
    async def flow():
        async with asyncio.timeout(600), asyncio.TaskGroup() as group:
            group.create_task(child())
            group.create_task(shop.do("bad"))

    run_id = await driver.start(flow)
    assert (await driver.execute(run_id, flow)).status == "paused"
    child_id = next(entry.ref for entry in (await driver.journal(run_id)).values() if entry.kind == "child")
    assert (await driver.execute(child_id, child)).status == "waiting"
    driver.skipped += 86_400
    shop.broken.clear()
    await getattr(driver, then)(run_id)
    await driver.execute(run_id, flow, timers=False)
    await driver.signal(child_id, "go")
    ended = [(await driver.execute(*one)).status for one in ((child_id, child), (run_id, flow))]
    assert ended == ["completed" if then == "retry" else "cancelled"] * 2


@driven
async def test_a_failed_child_pauses_its_parent_whose_retry_covers_it(driver):
    shop = Shop("bad")

    @workflow
    async def child():
        await shop.do("bad")

    @workflow(on_error="pause")
    async def flow():
        await child()

    run_id = await driver.start(flow)
    await driver.execute(run_id, flow)
    child_id = (await driver.journal(run_id))["1"].ref
    await driver.execute(child_id, child)
    assert (await driver.execute(run_id, flow)).status == "paused"
    shop.broken.clear()
    await driver.retry(run_id)
    await driver.execute(child_id, child)
    assert (await driver.execute(run_id, flow)).status == "completed"


@pytest.mark.parametrize("how", ["workflow", "step", "timeout"])
@driven
async def test_deliberate_failures_and_timeouts_roll_back(driver, how):
    shop = Shop()

    @step
    async def decline():
        shop.calls.append("decline")
        raise FailRun("declined")

    @workflow(on_error="pause", timeout=60)
    async def flow():
        compensate(shop.do, "refund")
        await (decline() if how == "step" else sleep(100 if how == "timeout" else 0))
        raise FailRun("declined")

    record = await driver.execute(await driver.start(flow), flow)
    assert (record.status, record.error.type) == ("failed", "TimeoutError" if how == "timeout" else "FailRun")
    assert shop.calls == ["decline"] * (how == "step") + ["refund"]


@pytest.mark.parametrize("reraises", [True, False])
@driven
async def test_a_retry_never_repeats_cleanup_steps_unless_forced(driver, reraises):
    shop, fixed = Shop("bad"), False

    @workflow(on_error="pause")
    async def flow():
        try:
            await shop.do("bad")
        except ValueError:
            await shop.do("cleanup")
            if not fixed:
                raise (KeyError("bug") if not reraises else ValueError("bad"))  # noqa: B904

    run_id = await driver.start(flow)
    await driver.execute(run_id, flow)
    fixed = True
    if reraises:
        with pytest.raises(RunConflict, match="after its failure"):
            await driver.retry(run_id)
    else:
        await driver.retry(run_id)
        assert (await driver.execute(run_id, flow)).status == "completed"
    assert shop.calls == ["bad", "bad", "cleanup"]


@pytest.mark.parametrize("on_error", [None, "pause"])
@driven
async def test_a_rollback_that_began_before_the_option_was_deployed_finishes(driver, on_error):
    shop = Shop("refund")

    @step(backoff=100)
    async def refund():
        await shop.do("refund")

    async def flow():
        compensate(refund)
        raise KeyError("bug")

    run_id = await driver.start(failing := workflow(flow, on_error="fail"))
    assert (await driver.execute(run_id, failing, timers=False)).status == "waiting"
    shop.broken.clear()
    assert (await driver.execute(run_id, workflow(flow, on_error=on_error))).status == "failed"


@driven
async def test_a_cancellation_that_races_with_the_pause_is_not_lost(driver):
    shop = Shop()

    @step
    async def last():
        await control.cancel(driver.kv, current().run_id, now=driver.now())  # the execution is not notified

    @workflow(on_error="pause")
    async def flow():
        compensate(shop.do, "refund")
        await last()
        raise KeyError("bug")

    assert (await driver.execute(await driver.start(flow), flow)).status == "cancelled"
    assert shop.calls == ["refund"]


def test_other_values_are_refused():
    with pytest.raises(ValueError, match="on_error must be"):
        workflow(Shop.order.function, on_error="ignore")
