"""`publish` and `Workflows.published`."""

import asyncio
from dataclasses import dataclass

import pytest

from kvstore.client import Invalid
from kvstore.runs import queries
from kvstore.runs.keys import PAUSED_INDEXED, ROOT, RunKeys
from kvstore.runs.limits import JOURNAL_ENTRIES_MAX, PUBLISHED_BYTES_MAX, PUBLISHED_MAX
from kvstore.runs.records import Published, decode
from kvstore.workflows import (
    NotPublished,
    RunNotFound,
    RunPaused,
    Worker,
    continue_as_new,
    current,
    publish,
    sleep,
    step,
    wait_signal,
    workflow,
)
from kvstore.workflows.values import payload
from tests.workflows.driver import driven
from tests.workflows.simulated import simulated, work


@dataclass
class Progress:
    done: int


async def published(driver, run_id):
    return (await queries.describe(driver.kv, run_id)).published


@pytest.mark.slow
@driven
async def test_no_fault_loses_a_value_or_repeats_an_older_one(driver):
    @step(transactional=True)
    async def commit(txn):
        txn.put("key", "value")

    @step
    async def report():
        await publish("n", 3)

    @workflow
    async def counting():
        await publish("n", 1)
        await commit()
        await publish("n", 2)
        await report()
        await sleep(10)
        await publish("n", 4)
        await commit()
        await publish("n", 5)

    for _ in driver.faults():
        run_id, seen = await driver.start(counting), []
        async with driver.kv.watch(prefix=RunKeys(run_id).publications) as events:
            await driver.execute(run_id, counting)
            while 5 not in seen:
                seen.append(payload.decode(decode(Published, (await anext(events)).value).value))
        assert seen == sorted(seen)
        assert [value for value in seen if value != 3] == [1, 2, 4, 5]


@driven
async def test_a_wake_up_or_a_retry_keeps_the_value_of_a_step(driver):
    @step
    async def report():
        await publish("n", "step")

    @workflow
    async def main():
        await publish("n", "workflow")
        await report()
        try:
            await wait_signal("go")
        finally:
            await publish("left", True)
        raise ValueError

    await driver.execute(run_id := await driver.start(main), main)
    await driver.signal(run_id, "other")
    await driver.execute(run_id, main)
    assert await published(driver, run_id) == {"n": "step"}
    await driver.signal(run_id, "go")
    await driver.execute(run_id, main)
    await driver.retry(run_id)
    await driver.execute(run_id, main)
    assert await published(driver, run_id) == {"n": "step", "left": True}


@driven
async def test_frequent_values_use_one_write_and_no_journal(driver):
    @workflow
    async def chatty():
        for number in range(JOURNAL_ENTRIES_MAX + 1):
            await publish("n", number)
        await asyncio.gather(publish("a", 1), asyncio.create_task(publish("b", None)))

    await driver.execute(run_id := await driver.start(chatty), chatty)
    assert (driver.writes, await driver.journal(run_id)) == (1, {})
    assert await published(driver, run_id) == {"a": 1, "b": None, "n": JOURNAL_ENTRIES_MAX}


@driven
async def test_an_attempt_that_has_ended_cannot_publish(driver):
    release, strays = asyncio.Event(), []

    async def stray():
        await release.wait()
        await publish("n", "late")

    @step
    async def leak():
        strays.append(asyncio.create_task(stray()))

    @step
    async def finish():
        release.set()
        await strays[0]

    @workflow
    async def main():
        await leak()
        await publish("n", "current")
        await finish()

    await driver.execute(run_id := await driver.start(main), main)
    assert await published(driver, run_id) == {"n": "current"}


@driven
async def test_names_and_sizes_are_bounded(driver):
    @step
    async def one_more():
        await publish("more", 0)

    @workflow
    async def main(how):
        for number in range(PUBLISHED_MAX):
            await publish(str(number), 0)
        await work(0)
        await (one_more() if how == "step" else publish(how, bytes(PUBLISHED_BYTES_MAX * (how == "0"))))

    runs = [await driver.execute(await driver.start(main, how), main) for how in ("step", "more", "0", "", "1")]
    assert [(run.status, run.error and run.error.type) for run in runs] == [
        ("failed", "PayloadTooLarge"),
        ("paused", "CannotContinue"),
        ("paused", "PayloadTooLarge"),
        ("paused", "Invalid"),
        ("completed", None),
    ]
    with pytest.raises(RuntimeError, match="workflow code"):
        publish("n", 1)


@simulated
async def test_callers_wait_for_the_first_value(cluster, kv, runs):
    @step
    async def copy():
        await publish("during", current().run_id)
        await asyncio.sleep(5)

    @step
    def plain():
        publish("thread", 1)

    @workflow(retention=30)
    async def main(first):
        if first:
            await wait_signal("go")
            await publish("progress", Progress(1))
            await continue_as_new(False)
        await copy()
        await plain()

    await runs.start(main, True, id="a")
    for timeout in (0, 1):
        with pytest.raises(TimeoutError, match="did not publish 'progress'"):
            await runs.published("a", "progress", timeout)
    async with Worker(kv, [main]):
        first, never = (asyncio.create_task(runs.published("a", name, type=Progress)) for name in ("progress", "never"))
        await asyncio.sleep(1)
        await runs.signal("a", "go")
        assert (await first, await runs.published("a", "during")) == (Progress(1), "a")
        assert (await runs.describe("a")).status == "running"
        for ended in (never, runs.published("a", "never")):
            with pytest.raises(NotPublished, match="completed"):
                await ended
        assert [await runs.published("a", name, 0) for name in ("progress", "thread")] == [{"done": 1}, 1]
        await asyncio.sleep(35)
    assert [item.key async for item in kv.scan(prefix=ROOT)] == [PAUSED_INDEXED]
    with pytest.raises(RunNotFound):
        await runs.published("a", "progress")
    with pytest.raises(Invalid):
        await runs.published("a", "")


@simulated
async def test_a_pause_or_a_deletion_ends_the_wait(cluster, kv, runs):
    @workflow(on_error="pause")
    async def broken():
        await sleep(1)
        raise ValueError

    await runs.start("unserved", id="deleted")
    await runs.start(broken, id="paused")
    waiting = asyncio.create_task(runs.published("deleted", "n"))
    async with Worker(kv, [broken]):
        with pytest.raises(RunPaused):
            await runs.published("paused", "n")
    await runs.delete("deleted", force=True)
    with pytest.raises(RunNotFound):
        await waiting
