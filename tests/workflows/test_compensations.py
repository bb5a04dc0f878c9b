"""A run that has not been undone is paused, and only a forced cancellation ends it."""

import pytest

from kvstore.runs import control
from kvstore.workflows import FailRun, RunConflict, compensate, step, wait_signal, workflow
from kvstore.workflows.values import payload
from tests.workflows.driver import driven

done, down = [], set()


@pytest.fixture(autouse=True)
def forget():
    done.clear(), down.clear()


async def _undo(what):
    if what in down:
        raise ConnectionError(f"cannot {what}")
    done.append(what)


undo = step(_undo, name="undo", retries=0)


@workflow(retention=0)
async def order(ending):
    for what in ("unlock", "refund", "release"):
        compensate(undo, what)
    if ending == "cancelled":
        await wait_signal("never")
    raise FailRun


@pytest.mark.parametrize("ending", ["failed", "cancelled"])
@driven
async def test_a_failed_compensation_pauses_the_run_after_the_others_whichever_write_fails(driver, ending):
    for _ in driver.faults(("crash before", "crash after", "response lost")):
        done.clear(), down.add("refund")
        record = await driver.execute(run_id := await driver.start(order, ending), order)
        if ending == "cancelled":
            await driver.cancel(run_id)
            record = await driver.execute(run_id, order)
        assert (record.status, record.expires_at, set(done)) == ("paused", None, {"release", "unlock"})
        assert "cannot refund (in a compensation after" in record.error.message
        done.clear(), down.clear()
        await driver.retry(run_id)
        assert ((await driver.execute(run_id, order)).status, set(done)) == (ending, {"refund"})


@driven
async def test_only_force_ends_a_run_that_is_not_undone(driver):
    down.add("refund")
    await driver.execute(run_id := await driver.start(order, "failed"), order)
    for force, status in ((False, "paused"), (False, "paused"), (True, "cancelled")):
        await driver.cancel(run_id, force=force)
        record = await driver.execute(run_id, order)
        assert (record.status, record.error.type) == (status, "ConnectionError")
    assert done == ["release", "unlock"]


@driven
async def test_default_retries_of_a_compensation_outlast_an_outage_of_four_minutes(driver):
    @step
    async def refund():
        done.append(driver.time())
        raise ConnectionError

    @workflow
    async def flow():
        compensate(refund)
        raise FailRun

    assert (await driver.execute(await driver.start(flow), flow)).status == "paused"
    assert 240 < done[-1] - done[0] < 360


@driven
async def test_force_gives_a_compensation_with_unlimited_retries_one_last_attempt(driver):
    @step(retries=None, backoff=3_600)
    async def refund():
        done.append(driver.skipped)
        raise ConnectionError

    @workflow
    async def flow():
        compensate(undo, "unlock")
        compensate(refund)
        raise FailRun

    await driver.execute(run_id := await driver.start(flow), flow, timers=False)
    await driver.cancel(run_id, force=True)
    assert (await driver.execute(run_id, flow, timers=False)).status == "cancelled"
    assert done[2:] == ["unlock"]


@pytest.mark.parametrize("then", ["correct", "force the retry", "force the cancellation"])
@driven
async def test_a_compensation_whose_arguments_have_changed_pauses_the_run(driver, then):
    @step
    async def release(seats: list[str]):
        done.append(seats)

    @workflow
    async def booking():
        seats = []
        compensate(undo, "unlock")
        if "corrected" not in down:
            compensate(release, seats)
        seats.append("7A")
        if "corrected" in down:
            compensate(release, seats)
        compensate(undo, "refund")
        raise FailRun

    run_id = await driver.start(booking)
    for _ in range(2):
        record = await driver.execute(run_id, booking)
        assert (record.status, done) == ("paused", ["refund", "unlock"])
        assert "the arguments of 'release' have changed" in record.error.message
        if then == "correct":
            break
        await driver.retry(run_id)
    await driver.execute(run_id, booking)
    if then == "correct":
        down.add("corrected")
    await (driver.cancel if then == "force the cancellation" else driver.retry)(run_id, force=then != "correct")
    assert (await driver.execute(run_id, booking)).status == "failed"
    assert done[2:] == [["7A"] if then == "correct" else []]


@driven
async def test_a_run_refuses_signals_from_the_beginning_of_its_rollback_whichever_write_fails(driver):
    for _ in driver.faults(("crash before", "crash after", "response lost")):
        down.add("refund")
        await driver.execute(run_id := await driver.start(order, "failed"), order)
        with pytest.raises(RunConflict, match="has begun to roll back"):
            await driver.signal(run_id, "paid")


@driven
async def test_a_run_accepts_signals_again_if_corrected_code_calls_its_rollback_off(driver):
    def release(fails):
        @workflow(name="flow")
        async def flow():
            compensate(undo, "refund")
            if fails:
                raise FailRun
            return await wait_signal("paid")

        return flow

    down.add("refund")
    await driver.execute(run_id := await driver.start(release(True)), release(True))
    await driver.retry(run_id)
    await driver.execute(run_id, release(False))
    await driver.signal(run_id, "paid", 5)
    await driver.execute(run_id, release(False))
    assert await driver.result(run_id) == 5


@driven
async def test_a_signal_that_races_with_the_rollback_after_its_timeout_is_read(driver):
    @workflow
    async def flow():
        compensate(undo, "release")
        return await wait_signal("paid", timeout=60)

    await driver.execute(run_id := await driver.start(flow), flow, timers=False)
    write = driver.txn

    async def signal_first(conditions, then, *args, **options):
        if any(one.key.endswith(b"/closed") for one in then):
            driver.txn = write
            await control.signal(driver.kv, run_id, "paid", payload.encode(5), signal_id="s", now=driver.now() - 1_000)
        return await write(conditions, then, *args, **options)

    driver.txn = signal_first
    await driver.execute(run_id, flow)
    assert (await driver.result(run_id), done) == (5, [])
