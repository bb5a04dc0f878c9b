"""What the worker logs about failures, and what `current().logger` lets through."""

import asyncio
import logging

import pytest

from kvstore.runs import transitions
from kvstore.runs.store import require
from kvstore.workflows import RunError, Worker, compensate, continue_as_new, current, sleep, step, wait_signal, workflow
from kvstore.workflows.dispatching.recovery import CRASHES_MAX
from kvstore.workflows.engine import execution
from tests.workflows.driver import driven
from tests.workflows.simulated import job, reach, simulated, work


@pytest.fixture(autouse=True)
def _capture(caplog):
    caplog.set_level(logging.INFO, "kvstore.workflows")


def failures(caplog):
    """Level, status, step, attempt and exception class of each record about a failure."""
    return [
        (
            one.levelname,
            getattr(one, "status", None),
            getattr(one, "step", None),
            getattr(one, "attempt", None),
            one.exc_info and one.exc_info[0].__name__,
        )
        for one in caplog.records
        if hasattr(one, "error_type")
    ]


def lines(caplog):
    return [one for one in caplog.records if one.name == "kvstore.workflows.run"]


@pytest.mark.parametrize("kind", ["plain", "async", "transactional"])
@driven
async def test_each_failure_is_logged_once_despite_replays(driver, caplog, kind):
    def fail(*_):
        raise ConnectionError("down")

    async def fail_async(*_):
        fail()

    function = fail if kind == "plain" else fail_async
    send = step(function, name="send", retries=1, backoff=60, transactional=kind == "transactional")
    undo = step(fail_async, name="undo", retries=0)

    @workflow
    async def order():
        compensate(undo)
        try:
            await send()
        finally:
            await sleep(60)

    run = await driver.execute(await driver.start(order), order)
    assert (run.status, run.claims) == ("paused", 3)
    assert failures(caplog) == [
        ("WARNING", None, "send", 1, "ConnectionError"),
        ("ERROR", None, "send", 2, "ConnectionError"),
        ("ERROR", None, "undo", 1, "ConnectionError"),
        ("ERROR", "paused", "undo", 1, "ConnectionError"),
    ]
    assert {(one.run_id, one.workflow) for one in caplog.records if hasattr(one, "error_type")} == {(run.id, "order")}


@driven
async def test_a_pause_is_logged_and_so_is_its_cancellation(driver, caplog):
    @workflow(name="flow")
    async def old():
        await sleep(60)

    @workflow(name="flow")
    async def new():
        await wait_signal("other")

    run_id = await driver.start(old)
    await driver.execute(run_id, old, timers=False)
    await driver.execute(run_id, new)
    await driver.cancel(run_id, force=True)
    await driver.execute(run_id, new)
    assert failures(caplog) == [("ERROR", status, None, None, "NonDeterminism") for status in ("paused", "cancelled")]


@driven
async def test_a_failed_run_is_logged_once_whatever_happens_to_the_write(driver, caplog):
    @workflow(on_error="fail")
    async def broken():
        raise ValueError("one\ntwo\x1b[2J")

    for _ in driver.faults(("response lost", "request lost", "fenced", "crash after")):
        caplog.clear()
        await driver.execute(await driver.start(broken), broken)
        assert failures(caplog) == [("ERROR", "failed", None, None, "ValueError")]
        assert all(message.isprintable() for message in caplog.messages)


def test_pauses_outside_an_execution_are_logged(caplog, monkeypatch):
    async def program(cluster, kv, runs):
        await runs.start(job, id="crashes")
        stored = await require(kv, "crashes")
        run = transitions.with_status(stored.run, "running", 1, worker="dead", claims=1, crashes=CRASHES_MAX - 1)
        await kv.txn([], transitions.move(stored.run, run))
        async with Worker(kv, [job]):
            await reach(cluster, runs, "crashes", "paused")
            monkeypatch.setattr(execution.Execution, "run", lambda _: 1 / 0)
            with pytest.raises(RunError):
                await runs.result(await runs.start(job, id="bug"))

    simulated(program)()
    assert failures(caplog) == [("ERROR", "paused", None, None, kind) for kind in (None, "ZeroDivisionError")]
    assert [one.run_id for one in caplog.records if hasattr(one, "error_type")] == ["crashes", "bug"]


@driven
async def test_the_logger_logs_each_line_once(driver, caplog):
    replaying = []

    @step
    def charge():
        current().logger.info("in a step", extra={"amount": 5})

    @workflow
    async def order():
        logger = current().logger
        replaying.append(current().replaying)
        logger.info("begin")
        try:
            await charge()
            logger.info("charged")
            await asyncio.gather(sleep(60), sleep(120))
            logger.info("slept")
        finally:
            logger.info("end")

    run = await driver.execute(await driver.start(order), order)
    assert replaying == [False, True, True]
    assert [one.message for one in lines(caplog)] == ["begin", "in a step", "charged", "slept", "end"]
    begin, inside, *_ = lines(caplog)
    assert (begin.run_id, begin.workflow, begin.funcName, hasattr(begin, "step")) == (run.id, "order", "order", False)
    assert (inside.run_id, inside.step, inside.attempt, inside.amount) == (run.id, "charge", 1, 5)


@pytest.mark.parametrize("on_error", ["fail", "pause"])
@driven
async def test_code_that_a_retry_reaches_for_the_first_time_is_logged(driver, caplog, on_error):
    bugs = [KeyError("price")]

    @workflow(on_error=on_error)
    async def order():
        current().logger.info("begin")
        await work(0)
        if bugs:
            raise bugs.pop()
        current().logger.info("priced")
        await sleep(60)

    run_id = await driver.start(order)
    stopped = await driver.execute(run_id, order)
    await driver.retry(run_id)
    assert (await driver.execute(run_id, order)).status == "completed"
    assert [one.message for one in lines(caplog)] == ["begin", "priced"]
    assert failures(caplog) == [("ERROR", stopped.status, None, None, "KeyError")]


def test_the_logger_is_not_silent_in_a_new_generation(caplog):
    @workflow
    async def count(number: int):
        current().logger.info("%d", number)
        await sleep(1)
        if number < 2:
            await continue_as_new(number + 1)

    async def program(cluster, kv, runs):
        async with Worker(kv, [count]):
            await runs.result(await runs.start(count, 0))

    simulated(program)()
    assert [one.message for one in lines(caplog)] == ["0", "1", "2"]
