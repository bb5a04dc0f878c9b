"""Only a forced cancellation stops a run without repeating a step that crashes have interrupted."""

import asyncio

import pytest

from kvstore.runs import control, store, transitions
from kvstore.runs.limits import CRASHES_MAX
from kvstore.runs.records import Failure
from kvstore.workflows import compensate, step, workflow
from tests.workflows.driver import driven


def deployed(calls, **options):
    @step
    async def act(name):
        calls.append(name)
        await asyncio.sleep(1)

    @workflow(**options)
    async def flow():
        compensate(act, "undo")
        await act("harmful")
        await asyncio.sleep(60)

    return flow


async def interrupted(driver, flow, status, **fields):
    """A run whose owners have died before they wrote anything."""
    run = await driver.record(run_id := await driver.start(flow))
    left = transitions.with_status(run, status, driver.now(), claims=CRASHES_MAX, **fields)
    await driver.kv.txn([], transitions.move(run, left))
    return run_id


@pytest.mark.parametrize("error", ["WorkerCrashed", "RunStuck", "CodecError"])
@pytest.mark.parametrize("force", [False, True])
@driven
async def test_cancelling_a_paused_run_repeats_its_step_unless_it_is_forced(driver, error, force):
    flow = deployed(calls := [])
    run_id = await interrupted(driver, flow, "paused", error=Failure(error, ""))
    await control.cancel(driver.kv, run_id, now=driver.now(), force=force)
    harmful = error != "CodecError"
    assert (await store.require(driver.kv, run_id)).run.crashes == (CRASHES_MAX - 1 if harmful else 0)
    assert (await driver.execute(run_id, flow)).status == "cancelled"
    assert calls == (["undo"] if force else ["harmful", "undo"])


@pytest.mark.parametrize("stop", ["cancel", "timeout"])
@driven
async def test_a_stop_repeats_the_step_after_a_series_of_crashes(driver, stop):
    flow = deployed(calls := [], timeout=30)
    run_id = await interrupted(driver, flow, "pending", due_at=driver.now(), crashes=CRASHES_MAX - 1)
    if stop == "cancel":
        await control.cancel(driver.kv, run_id, now=driver.now())
    else:
        driver.skipped += 31
    assert (await driver.execute(run_id, flow)).status == ("cancelled" if stop == "cancel" else "failed")
    assert calls == ["harmful", "undo"]


@driven
async def test_a_run_that_is_not_stopped_repeats_its_step(driver):
    flow = deployed(calls := [])
    run_id = await interrupted(driver, flow, "pending", due_at=driver.now(), crashes=CRASHES_MAX - 1)
    assert (await driver.execute(run_id, flow)).status == "completed"
    assert calls == ["harmful"]
