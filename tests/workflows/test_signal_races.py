"""An accepted signal is read, or visibly unread, whatever it races with."""

import asyncio
import itertools
from collections import deque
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
    RunPaused,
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
from tests.workflows.simulated import job, serve, simulated, work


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


def sessions(kind):
    """One release of `session`, whose signals must be of this kind."""

    @workflow(name="session")
    async def typed(read, generations):
        with suppress(TimeoutError):
            while True:
                read.append(await wait_signal("event", timeout=0.5, type=kind))
                if generations:
                    await continue_as_new(read, generations - 1)
        return await drain(read, type=kind)

    return typed


async def retried(runs, run_id):
    """The older release pauses a run if it has to replay a signal that only the newer one could read."""
    while True:
        try:
            return await runs.result(run_id)
        except RunPaused as paused:
            if "although the run has consumed it" not in paused.error.message:
                raise
        await asyncio.sleep(1)
        with suppress(RunConflict):
            await runs.retry(run_id)


async def race(runs, run_id, generations, cancels, mixed):
    """Sends signals just as the run's waits time out. Only the newer release can read those that are text."""
    accepted, random = [], runs._kv.random
    with suppress(RunConflict):
        for number in range(30):
            value = str(number) if mixed and random.random() < 0.3 else number
            await runs.signal(run_id, "event", value, signal_id=str(number), start=("session", [], generations))
            accepted.append(value)
            await asyncio.sleep(random.uniform(0.48, 0.53))
            if cancels and number == 2:
                await runs.cancel(run_id)
    try:
        read = await retried(runs, run_id)
    except RunCancelled:
        assert [one.value for one in (await runs.describe(run_id)).signals] == accepted
        return
    unread = [one for one in (await runs.describe(run_id)).signals if not one.consumed]
    assert all(one.rejected and isinstance(one.value, str) for one in unread)
    assert sorted([*read, *(one.value for one in unread)], key=int) == accepted
    assert [one for one in read if type(one) is int] == [one for one in accepted if type(one) is int]


def racing(mixed, kills):
    async def deploy(cluster, random):
        """Replaces one worker after the other, as a rollout and its rollback do."""
        kinds = itertools.cycle([int, int | str] if mixed else [int])
        workers = deque(cluster.spawn(serve, cluster, sessions(next(kinds))) for _ in range(2))
        while kills:
            await asyncio.sleep(random.uniform(1, 4))
            await cluster.kill(workers.popleft())
            workers.append(cluster.spawn(serve, cluster, sessions(next(kinds))))

    async def main(cluster):
        async with cluster.client(timeout=600) as kv:
            deploying, runs = asyncio.create_task(deploy(cluster, kv.random)), Workflows(kv)
            kinds = [(0, False), (0, False), (2, False), (0, True)] * 8
            await asyncio.gather(*(race(runs, f"run-{at}", *kind, mixed) for at, kind in enumerate(kinds)))
            deploying.cancel()

    return main


@pytest.mark.slow
@pytest.mark.parametrize("mixed", [False, True])
def test_signals_race_with_finishing_cancellation_and_continuation(mixed):
    simulate(racing(mixed, kills=False), seeds=1, faults=False)


@pytest.mark.slow
def test_signals_race_with_a_rollout_while_the_cluster_fails():
    simulate(racing(mixed=True, kills=True), seeds=3)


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


@pytest.mark.parametrize("losers", ["leaked", "cancelled late", "cancelled", "kept", "awaited"])
@driven
async def test_a_signal_that_goes_to_a_forgotten_task_is_reported(driver, caplog, losers):
    @workflow
    async def either():
        tasks = {asyncio.create_task(wait_signal(name)) for name in "ab"}
        _, [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if losers == "cancelled":
            loser.cancel()
        await sleep(1)
        if losers == "cancelled late":
            loser.cancel()
        elif losers == "kept":
            await asyncio.wait([loser])
        elif losers == "awaited":
            await loser
        await asyncio.gather(wait_signal("c"), asyncio.wait_for(wait_signal("d"), 1))

    run_id = await driver.start(either)
    for name in "abcd":
        await driver.signal(run_id, name)
    assert (await driver.execute(run_id, either)).status == "completed"
    lost = "has lost 1 of its signals to tasks that it never awaited: ['b']"
    assert [lost in one for one in caplog.messages if "has lost" in one] == [True] * (
        losers in ("leaked", "cancelled late")
    )


@pytest.mark.parametrize("callback", [False, True])
@driven
async def test_the_next_generation_gets_a_signal_that_went_to_a_forgotten_task(driver, callback):
    @workflow
    async def either(first=True):
        if not first:
            with suppress(TimeoutError):
                return await wait_signal("b", timeout=0)
            return "seen before"
        tasks = {asyncio.create_task(wait_signal(name)) for name in "ab"}
        _, [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if callback:
            loser.add_done_callback(lambda _: None)
        await sleep(1)
        await continue_as_new(False)

    run_id = await driver.start(either)
    for name in "ab":
        await driver.signal(run_id, name, name)
    await driver.execute(run_id, either)
    assert await driver.result(run_id) == ("seen before" if callback else "b")
