"""A workflow whose timeout expires during a step. It also runs on the libraries of earlier releases."""

import asyncio

from kvstore.workflows import step, wait_signal, workflow


@step
async def reserve():
    await asyncio.sleep(2)
    return "reserved"


@workflow
async def hurried(key: str):
    try:
        async with asyncio.timeout(0.5):
            outcome = await reserve()
    except TimeoutError:
        outcome = "timed out"
    await wait_signal("go")
    return outcome


WORKFLOWS = [hurried]
