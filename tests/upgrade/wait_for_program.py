"""A workflow that uses `asyncio.wait_for`, which starts a task on Python 3.11 and none on later versions."""

import asyncio

from kvstore.workflows import sleep, step, wait_signal, workflow


@step
async def echo(value):
    return value


async def nested():
    first = await asyncio.wait_for(echo(2), 600)
    await wait_signal("go")
    await sleep(0.01)
    return [first, await asyncio.gather(echo(3), asyncio.wait_for(echo(4), 600)), await echo(5)]


@workflow
async def timed(key: str):
    results = [await asyncio.wait_for(asyncio.sleep(0, 0), 600)]  # leaves no timer in the journal
    results.append(await asyncio.wait_for(asyncio.create_task(echo(1)), 600))
    await wait_signal("go")
    results.append(await asyncio.wait_for(nested(), 600))
    try:
        await asyncio.wait_for(wait_signal("never"), 0.02)
    except TimeoutError:
        results.append(await echo(6))
    done, _ = await asyncio.wait([asyncio.create_task(echo(value)) for value in (7, 8, 9, 10)])
    before = await echo([task.result() for task in done])
    await wait_signal("go")
    return [results, before == [task.result() for task in done]]


WORKFLOWS = [timed]
