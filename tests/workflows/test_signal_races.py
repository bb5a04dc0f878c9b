"""An accepted signal is read, or visibly unread, whatever it races with."""

import asyncio
import itertools
from contextlib import suppress
from typing import Literal

import pytest

from jepsen import simulate
from kvstore.runs import queries
from kvstore.workflows import (
    PayloadError,
    RunCancelled,
    RunConflict,
    RunNotFound,
    Worker,
    Workflows,
    continue_as_new,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.engine import continuation
from tests.workflows.driver import Driver, driven
from tests.workflows.simulated import job, reach, simulated, work


async def drain(read, **options):
    with suppress(TimeoutError):
        while True:
            read.append(await wait_signal("event", timeout=0, **options))
    return read


@workflow
async def session(read, generations=0):
    while True:
        try:
            read.append(await wait_signal("event", timeout=0.5))
        except TimeoutError:
            break
        if generations:
            await continue_as_new(read, generations - 1)
    return await drain(read)


class Interposed(Driver):
    """Sends a signal just before the execution's Nth write, and tells the execution nothing."""

    before = 0

    async def _write(self, send):
        if self.writes + 1 == self.before:
            self.accepted = True
            await self.signal(self.claimed.id, "event", "late")
        return await super()._write(send)


@driven
async def test_a_signal_just_before_any_write_is_read(driver):
    @workflow
    async def flow():
        await work(0.01)
        return await drain([])

    driver = Interposed(driver.kv)
    for driver.before in itertools.count(1):
        driver.writes, driver.accepted = 0, False
        result = await driver.complete(flow)
        assert result == ["late"] * driver.accepted
        if not driver.accepted:
            break
    assert driver.before > 1


@driven
async def test_a_wait_does_not_time_out_past_a_signal_whose_event_is_late(driver):
    @step
    async def send(run_id):
        await driver.signal(run_id, "event", "early")

    @workflow
    async def flow():
        await send(driver.claimed.id)
        read = await drain([])
        await work(0.01)
        return read

    assert await driver.complete(flow) == ["early"]


@driven
async def test_a_senders_fast_clock_does_not_hide_its_signal(driver):
    run_id = await driver.start(session, [])
    await driver.execute(run_id, session, timers=False)
    driver.skipped += 60
    await driver.signal(run_id, "event", "ahead")
    driver.skipped -= 60
    await driver.execute(run_id, session)
    assert await driver.result(run_id) == ["ahead"]


@driven
async def test_a_run_that_ends_with_unread_signals_says_so(driver, caplog):
    await driver.signal(run_id := await driver.start(job), "ignored")
    await driver.execute(run_id, job)
    assert "leaves 1 of its signals unread: ['ignored']" in caplog.text
    assert [one.consumed for one in (await queries.describe(driver.kv, run_id)).signals] == [False]


def release(*methods):
    @workflow
    async def order(generations):
        if generations:
            await drain([], type=Literal[methods])
            await continue_as_new(generations - 1)
        return await wait_signal("event", type=Literal[methods])

    return order


@pytest.mark.parametrize("generations", [0, 2])
def test_new_code_reads_what_old_code_rejected(generations):
    async def main(cluster):
        async with cluster.client() as kv:
            runs = Workflows(kv)
            await runs.signal("a", "event", "transfer", start=("order", generations))
            async with Worker(kv, [release("card")]):
                await asyncio.sleep(60)
            assert [bool(one.rejected) for one in (await runs.describe("a")).signals] == [True]
            async with Worker(kv, [release("card", "transfer")]):
                assert await runs.result("a", timeout=20) == "transfer"
            assert [(one.consumed, one.rejected) for one in (await runs.describe("a")).signals] == [(True, None)]

    simulate(main, seeds=1, faults=False)


@driven
async def test_rejected_signals_cannot_fill_a_long_lived_run(driver, monkeypatch, caplog):
    monkeypatch.setattr(continuation, "REJECTED_MAX", 2)
    run_id = await driver.start(flow := release("card"), 1)
    for value in range(5):
        await driver.signal(run_id, "event", value)
    await driver.execute(run_id, flow, timers=False)
    assert [one.value for one in (await queries.describe(driver.kv, run_id)).signals] == [3, 4]
    assert "continued as new, and leaves 3 of its signals unread" in caplog.text


@simulated
async def test_a_signal_starts_an_absent_run_once(cluster, kv, runs):
    sent = (runs.signal("a", "event", number, signal_id=str(number % 5), start=(session, [])) for number in range(10))
    assert sum(await asyncio.gather(*sent)) == 5
    async with Worker(kv, [session]):
        assert sorted(number % 5 for number in await runs.result("a")) == list(range(5))
    assert not await runs.signal("a", "event", signal_id="0", start=(session, []))
    with pytest.raises(RunConflict, match="its status is completed"):
        await runs.signal("a", "event", start=(session, []))
    with pytest.raises(RunConflict, match="belongs to a run of workflow 'session'"):
        await runs.signal("a", "event", start=(job,))


@simulated
async def test_a_refused_signal_or_input_starts_nothing(cluster, kv, runs):
    with pytest.raises(PayloadError):
        await runs.signal("a", "event", start=(session,))
    with pytest.raises(PayloadError):
        await runs.signal("a", "event", b"x" * 100_000, start=(session, []))
    with pytest.raises(TypeError, match="must be a tuple"):
        await runs.signal("a", "event", start=session)
    with pytest.raises(RunNotFound):
        await runs.describe("a")


def test_signals_race_with_finishing_cancellation_and_continuation():
    async def user(cluster, runs, run_id, generations, cancels):
        accepted = []
        with suppress(RunConflict):
            for number in range(30):
                await runs.signal(run_id, "event", number, start=(session, [], generations))
                accepted.append(number)
                await asyncio.sleep(runs._kv.random.uniform(0.48, 0.53))
                if cancels and number == 2:
                    await runs.cancel(run_id)
        try:
            assert await runs.result(run_id) == accepted
        except RunCancelled:
            await reach(cluster, runs, run_id, "cancelled")
            assert [one.value for one in (await runs.describe(run_id)).signals] == accepted

    async def main(cluster):
        async with cluster.client() as kv, Worker(kv, [session]), Worker(kv, [session]):
            runs = Workflows(kv)
            kinds = [(0, False), (0, False), (2, False), (0, True)] * 8
            await asyncio.gather(*(user(cluster, runs, f"run-{at}", *kind) for at, kind in enumerate(kinds)))

    simulate(main, seeds=2, faults=False)


@driven
async def test_a_timeout_beside_a_running_step_does_not_restart_it(driver):
    @step
    async def long():
        begun.append(1)
        await asyncio.sleep(0.05)
        await driver.signal(driver.claimed.id, "event", "during")
        await asyncio.sleep(1)

    @workflow
    async def flow():
        task = asyncio.ensure_future(long())
        await sleep(0.5)
        read = await drain([])
        await task
        return read

    begun = []
    assert (await driver.complete(flow), begun) == (["during"], [1])
