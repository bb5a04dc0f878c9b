"""A cancelled run starts no new work, a shield is not interrupted, and a forced cancellation ends any run."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.workflows import Cancelled, Worker, compensate, current, shield, sleep, step, wait_signal, workflow
from kvstore.workflows.engine import journal, replay, stops
from tests.workflows.driver import driven
from tests.workflows.random_programs import Later
from tests.workflows.simulated import reach, simulated, work

done = []


@pytest.fixture(autouse=True)
def forget():
    done.clear()


@step(retries=0)
async def do(what, seconds=0):
    await asyncio.sleep(seconds)
    if what == "fail":
        raise LookupError
    done.append(f"{what}, told to stop" if current().cancelled else what)


def refunded(code, **options):
    @workflow(**options)
    async def order():
        compensate(do, "refund")
        return await code()

    return order


async def cancelled(driver, code, times=1, force=False, **options):
    """The status of a run that is cancelled whenever it waits. `force` applies to the last request."""
    order = refunded(code, **options)
    await driver.execute(run_id := await driver.start(order), order, timers=False)
    for remaining in reversed(range(times)):
        driver.skipped += 1
        await driver.cancel(run_id, force=force and not remaining)
        record = await driver.execute(run_id, order, timers=not remaining)
    return record.status


async def forever():
    await wait_signal("never")


async def in_a_task():
    await asyncio.create_task(do("fail"))


async def with_wait_for():
    await asyncio.wait_for(Later(forever), 1)


async def with_a_timeout():
    async with asyncio.timeout(1):
        await forever()


@pytest.mark.parametrize("cleanup", [lambda: do("fail"), in_a_task, with_wait_for, with_a_timeout])
@pytest.mark.parametrize("items", [1, 3])
@pytest.mark.parametrize("branch", [False, True])
@driven
async def test_a_failed_cleanup_does_not_replace_the_cancellation(driver, cleanup, items, branch):
    async def batch():
        try:
            for item in range(items):
                with suppress(Exception):
                    try:
                        await do(f"charge {item}")
                        await forever()
                    finally:
                        await (do("close") if item else cleanup())
        finally:
            await do("unlock")

    assert await cancelled(driver, (lambda: asyncio.create_task(batch())) if branch else batch) == "cancelled"
    assert done == ["charge 0", *["close"] * (items > 1), "unlock", "refund"]


@driven
async def test_an_exception_of_the_cleanup_itself_is_noticed_in_its_handler(driver):
    async def code():
        try:
            try:
                await forever()
            finally:
                raise KeyError
        except KeyError:
            await do("report")
        await do("ship")

    assert await cancelled(driver, code) == "cancelled"
    assert done == ["report", "refund"]


@driven
async def test_code_may_catch_a_cancellation_whatever_has_failed_before_or_elsewhere(driver):
    async def elsewhere():
        with suppress(LookupError):
            await do("fail")
        await forever()

    async def code():
        with suppress(LookupError):
            await do("fail")
        await with_a_timeout_handled()
        with suppress(Cancelled):
            await asyncio.gather(elsewhere(), forever())
        with suppress(LookupError):
            await do("fail")
        await do("ship")

    async def with_a_timeout_handled():
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await forever()

    assert await cancelled(driver, code) == "completed"
    assert done == ["ship"]


@driven
async def test_uncancel_goes_on_after_a_failure(driver):
    async def code():
        try:
            await forever()
        except Cancelled:
            with suppress(LookupError):
                await do("fail")
            while asyncio.current_task().cancelling():
                asyncio.current_task().uncancel()
        await do("ship")

    assert await cancelled(driver, code) == "completed"
    assert done == ["ship"]


@driven
async def test_a_timeout_that_expires_during_the_cleanup_does_not_claim_the_cancellation(driver):
    async def code():
        try:
            async with asyncio.timeout(600):
                try:
                    await forever()
                finally:
                    await forever()
        except TimeoutError:
            await do("escalate")

    assert await cancelled(driver, code) == "cancelled"
    assert done == ["refund"]


@driven
async def test_a_shield_raises_the_cancellation_at_its_end_and_its_own_timeouts_work(driver):
    async def code():
        try:
            with shield():
                with shield():
                    await sleep(3_600)
                with suppress(TimeoutError):
                    await with_wait_for()
                with suppress(ExceptionGroup):
                    async with asyncio.TaskGroup() as group:
                        group.create_task(do("fail"))
                        await forever()
                await asyncio.gather(do("credit"))
            done.append("after")
        except Cancelled:
            await do("handler")
            raise

    assert await cancelled(driver, code) == "cancelled"
    assert done == ["credit", "handler", "refund"]


@pytest.mark.parametrize("seconds", [0, 1])
@driven
async def test_a_shield_holds_off_an_enclosing_timeout(driver, seconds):
    @workflow
    async def order():
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                with shield():
                    await sleep(60)
                    await do("credit")
                await do("more")
        await do("ship")

    await driver.complete(order)
    assert done == ["credit", "ship"]


@driven
async def test_a_shield_that_fails_keeps_the_cancellation(driver):
    async def code():
        try:
            with shield():
                await sleep(3_600)
                raise KeyError
        except KeyError:
            pass
        await do("ship")

    assert await cancelled(driver, code) == "cancelled"
    assert done == ["refund"]


def test_a_shield_is_only_for_workflow_code():
    with pytest.raises(RuntimeError, match=r"shield\(\) can be called only from workflow code"):
        shield()


@simulated
async def test_a_shielded_step_is_neither_told_to_stop_nor_given_up(cluster, kv, runs):
    async def code():
        with shield():
            await asyncio.gather(do("debit", 20), do("audit", 30))
            await do("credit", 20)
        await do("ship")

    async with Worker(kv, [order := refunded(code)]):
        run_id = await runs.start(order)
        await asyncio.sleep(1)
        await runs.cancel(run_id)
        await asyncio.sleep(50)
        await reach(cluster, runs, run_id, "cancelled")
    assert done == ["debit", "audit", "credit", "refund"]


async def stuck_in_a_handler():
    try:
        try:
            await forever()
        except Cancelled:
            await forever()
            raise
    finally:
        await do("unlock")


async def stuck_in_every_handler():
    try:
        await stuck_in_a_handler()
    finally:
        await forever()


async def stuck_in_a_shield():
    with shield():
        await sleep(200)
        await do("unlock")
        await forever()


async def catching_everything():
    await do("unlock")
    while True:
        with suppress(Cancelled, Exception):
            await forever()


async def with_a_stuck_branch():
    branch = asyncio.create_task(stuck_in_every_handler())
    await asyncio.wait([branch])


async def with_endless_cleanup():
    try:
        await do("unlock")
        await forever()
    finally:
        while True:
            await sleep(100)


STUCK = [stuck_in_a_handler, stuck_in_every_handler, stuck_in_a_shield, catching_everything, with_endless_cleanup]


@pytest.mark.parametrize("times", [1, 2])
@pytest.mark.parametrize("code", STUCK)
@driven
async def test_a_forced_cancellation_ends_a_run(driver, code, times):
    assert await cancelled(driver, code, times=times, force=True) == "cancelled"
    assert done == ["unlock"] * (code in (catching_everything, with_endless_cleanup)) + ["refund"]


@pytest.mark.parametrize("code", [stuck_in_a_handler, stuck_in_a_shield, catching_everything])
@driven
async def test_a_repeated_cancellation_changes_nothing(driver, code):
    order = refunded(code)
    await driver.execute(run_id := await driver.start(order), order, timers=False)
    await driver.cancel(run_id)
    assert (await driver.execute(run_id, order)).status == "waiting"
    before = [item async for item in driver.kv.scan(prefix="workflows/")]
    driver.skipped += 3_600
    await driver.cancel(run_id)
    assert [item async for item in driver.kv.scan(prefix="workflows/")] == before


@driven
async def test_a_plain_cancellation_does_not_replace_a_forced_one(driver):
    order = refunded(stuck_in_a_shield)
    await driver.execute(run_id := await driver.start(order), order)
    await driver.cancel(run_id, force=True)
    await driver.cancel(run_id)
    assert (await driver.execute(run_id, order)).status == "cancelled"


@pytest.mark.parametrize(("code", "status"), [(stuck_in_a_handler, "cancelled"), (stuck_in_a_shield, "waiting")])
@driven
async def test_the_timeout_of_a_cancelled_run_interrupts_a_handler_but_no_shield(driver, code, status):
    assert await cancelled(driver, code, timeout=1_000) == status
    assert done == ["unlock"] + ["refund"] * (status == "cancelled")


@driven
async def test_a_forced_cancellation_ends_a_run_that_has_timed_out(driver):
    order = refunded(stuck_in_every_handler, timeout=10)
    run_id = await driver.start(order)
    assert (await driver.execute(run_id, order)).status == "waiting"
    await driver.cancel(run_id, force=True)
    assert (await driver.execute(run_id, order)).error.type == "TimeoutError"
    assert done == ["refund"]


@driven
async def test_a_forced_cancellation_ends_a_branch_that_outlives_the_function(driver):
    async def code():
        asyncio.create_task(stuck_in_every_handler())  # noqa: RUF006
        await do("ship")

    assert await cancelled(driver, code, times=2) == "waiting"
    assert await cancelled(driver, code, force=True) == "completed"
    assert done == ["ship", "ship"]


@driven
async def test_a_repeated_cancellation_lets_short_cleanup_finish(driver):
    async def code():
        try:
            await forever()
        finally:
            await sleep(100)
            await do("unlock")

    assert await cancelled(driver, code, times=3) == "cancelled"
    assert done == ["unlock", "refund"]


@pytest.mark.medium
@pytest.mark.parametrize("code", [stuck_in_every_handler, with_a_stuck_branch, catching_everything])
@driven
async def test_an_abandoned_run_compensates_whichever_write_fails(driver, code):
    @step(transactional=True)
    async def undo(txn, number):
        key = f"{current().run_id}/{number}"
        txn.put(key, (await txn.get(key) or b"") + b"x")

    @workflow
    async def order():
        compensate(undo, 1)
        compensate(undo, 2)
        await code()

    for _ in driver.faults():
        await driver.execute(run_id := await driver.start(order), order)
        for force in (False, True):
            await driver.cancel(run_id, force=force)
            record = await driver.execute(run_id, order)
        assert record.status == "cancelled"
        assert [item.value async for item in driver.kv.scan(prefix=f"{run_id}/")] == [b"x", b"x"]


@pytest.mark.parametrize(
    ("module", "limit", "value"), [(replay, "JOURNAL_ENTRIES_MAX", 5), (journal, "JOURNAL_BYTES_MAX", 500)]
)
@pytest.mark.parametrize("stop", ["cancel", "timeout"])
@driven
async def test_a_run_with_a_full_journal_still_compensates(driver, monkeypatch, module, limit, value, stop):
    @step
    async def fill():
        return "x" * 200

    @step(backoff=600)
    async def undo():
        if current().attempt == 1:
            raise ConnectionError  # so that the journal is replayed between the compensations
        done.append("undo")

    async def code():
        compensate(undo)
        try:
            await (forever() if stop == "timeout" else fill())
        finally:
            while True:
                await fill()

    monkeypatch.setattr(module, limit, value)
    order = refunded(code, timeout=60 if stop == "timeout" else None)
    record = await driver.execute(run_id := await driver.start(order), order)
    if stop == "cancel":
        assert (record.status, record.error.type) == ("paused", "CannotContinue")
        await driver.cancel(run_id)
        record = await driver.execute(run_id, order)
    assert (record.status, record.error and record.error.type) in [("cancelled", None), ("failed", "TimeoutError")]
    assert done == ["undo", "refund"]


@driven
async def test_code_that_never_stops_catching_its_own_timeout_pauses(driver):
    @workflow
    async def order():
        async with asyncio.timeout(1):
            while True:
                try:
                    await forever()
                except Cancelled:
                    with suppress(LookupError):
                        await do("fail")

    record = await driver.execute(await driver.start(order), order)
    assert (record.status, record.error.type) == ("paused", "CannotContinue")
    assert "keeps catching Cancelled" in record.error.message


@step(backoff=20)
async def release():
    if current().attempt == 1:
        raise ConnectionError
    done.append("release")


@workflow
async def teardown():
    await sleep(20)
    await do("release")


async def after_a_sleep():
    await sleep(20)
    await do("release")


async def after_a_confirmation():
    with suppress(TimeoutError):
        await wait_signal("confirmed", timeout=20)
    await do("release")


async def after_a_long_sleep():
    await sleep(stops.CLEANUP_WAIT_MS / 1000 + 1)
    await do("release")


@pytest.mark.parametrize("stop", ["cancel", "timeout", "sibling"])
@pytest.mark.parametrize("cleanup", [release, teardown, after_a_sleep, after_a_confirmation, after_a_long_sleep])
def test_a_stop_waits_for_cleanup_that_can_end_in_time(cleanup, stop):
    async def use():
        try:
            await work(3)
        finally:
            await cleanup()
        await do("more")

    async def main(cluster, kv, runs):
        code = (lambda: asyncio.gather(use(), do("fail", 1))) if stop == "sibling" else use
        order = refunded(code, timeout=1 if stop == "timeout" else None)
        async with Worker(kv, [order, teardown]):
            run_id = await runs.start(order)
            await asyncio.sleep(1)
            if stop == "cancel":
                await runs.cancel(run_id)
            await asyncio.sleep(25)
            await reach(cluster, runs, run_id, "cancelled" if stop == "cancel" else "failed")

    simulated(main)()
    assert done == ["release", "refund"][cleanup is after_a_long_sleep :]


@workflow
async def shipment():
    await do("ship")


async def in_a_shield():
    with shield():
        await shipment()


@pytest.mark.parametrize("stop", ["cancel", "timeout", "sibling"])
@pytest.mark.parametrize(
    "following", [shipment, lambda: asyncio.gather(shipment(), shipment()), lambda: asyncio.wait_for(shipment(), 9)]
)
def test_no_child_starts_while_a_stop_waits_for_steps(following, stop):
    async def use():
        await work(3)
        await following()

    async def main(cluster, kv, runs):
        code = (lambda: asyncio.gather(use(), work(4), do("fail", 1))) if stop == "sibling" else use
        order = refunded(code, timeout=1 if stop == "timeout" else None)
        async with Worker(kv, [order, shipment]):
            run_id = await runs.start(order)
            await asyncio.sleep(1)
            if stop == "cancel":
                await runs.cancel(run_id)
            await reach(cluster, runs, run_id, "cancelled" if stop == "cancel" else "failed")
            assert [run.id for run in await runs.list()] == [run_id]

    simulated(main)()
    assert done == ["refund"]


@pytest.mark.parametrize("spared", ["shielded", "other task"])
def test_a_child_starts_if_the_cancellation_does_not_reach_its_call(spared):
    async def ship():
        await work(3)
        await (in_a_shield() if spared == "shielded" else shipment())

    async def outlive():
        task = asyncio.create_task(ship())
        with suppress(Cancelled):
            await forever()
        await task

    async def main(cluster, kv, runs):
        async with Worker(kv, [order := refunded(ship if spared == "shielded" else outlive), shipment]):
            run_id = await runs.start(order)
            await asyncio.sleep(1)
            await runs.cancel(run_id)
            await reach(cluster, runs, run_id, "cancelled" if spared == "shielded" else "completed")

    simulated(main)()
    assert done == (["ship", "refund"] if spared == "shielded" else ["ship"])


@pytest.mark.parametrize("stop", ["cancel", "group"])
def test_a_shield_keeps_a_slow_step_together_with_its_compensation(stop):
    async def book():
        with shield():
            compensate(do, f"release {await work(20)}")

    async def code():
        async with asyncio.TaskGroup() as group:
            group.create_task(book())
            await (do("fail", 1) if stop == "group" else forever())

    async def main(cluster, kv, runs):
        async with Worker(kv, [order := refunded(code)]):
            run_id = await runs.start(order)
            await asyncio.sleep(2)
            if stop == "cancel":
                await runs.cancel(run_id)
            await asyncio.sleep(20)
            await reach(cluster, runs, run_id, "cancelled" if stop == "cancel" else "failed")

    simulated(main)()
    assert done == ["release 20", "refund"]
