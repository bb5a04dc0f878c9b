"""A run that uses `asyncio.wait_for` moves between Python 3.11, where that starts a task, and later versions."""

import asyncio
import itertools

import pytest

from kvstore.workflows import sleep, step, wait_signal, workflow
from tests.workflows.driver import driven


async def with_task(work, limit):
    timer = asyncio.get_running_loop().call_later(limit, lambda: task.cancel())
    task = asyncio.ensure_future(work)
    try:
        return await task
    except asyncio.CancelledError:
        if asyncio.current_task().cancelling():
            raise
        raise TimeoutError from None
    finally:
        timer.cancel()


async def without_task(work, limit):
    async with asyncio.timeout(limit):
        return await work


@pytest.mark.parametrize("pythons", list(itertools.permutations([asyncio.wait_for, with_task, without_task], 2)))
@driven
async def test_workers_of_both_kinds_take_turns(driver, pythons, monkeypatch):
    calls, orders = [], set()

    @step
    async def echo(value):
        calls.append(value)
        return value

    async def nested():
        first = await asyncio.wait_for(echo(2), 600)
        await sleep(10)
        return [first, await asyncio.gather(echo(3), asyncio.wait_for(echo(4), 600)), await echo(5)]

    @workflow
    async def order():
        results = [await asyncio.wait_for(asyncio.sleep(0, 0), 600)]  # leaves no timer in the journal
        results.append(await asyncio.wait_for(asyncio.create_task(echo(1)), 600))
        await sleep(10)
        results.append(await asyncio.wait_for(nested(), 600))
        try:
            await asyncio.wait_for(wait_signal("never"), 20)
        except TimeoutError:
            results.append(await echo(6))
        done, _ = await asyncio.wait([asyncio.create_task(echo(value)) for value in (7, 8, 9, 10)])
        orders.add(tuple(task.result() for task in done))
        await sleep(10)
        return results

    run_id = await driver.start(order)
    for python in itertools.islice(itertools.cycle(pythons), 6):
        monkeypatch.setattr(asyncio, "wait_for", python)
        await driver.execute(run_id, order, once=True)
    assert await driver.result(run_id) == [0, 1, [2, [3, 4], 5], 6]
    assert (sorted(calls), len(orders)) == (list(range(1, 11)), 1)
