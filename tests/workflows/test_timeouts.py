"""Timeouts end as documented in a task that still counts an earlier cancellation."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.recipes import Queue, Registry
from kvstore.testing.polling import until
from kvstore.workflows import Worker, step, workflow
from tests.workflows.simulated import job, simulated


async def handle_a_cancellation():
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(1)


async def handle_a_failed_task_group():
    async def fail():
        raise ValueError

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())


@pytest.mark.parametrize("earlier", [handle_a_cancellation, handle_a_failed_task_group])
def test_public_waits_time_out_after_a_handled_cancellation(earlier):
    async def wait(kv, runs):
        await earlier()
        assert await Queue(kv, "empty").claim(timeout=0.1) is None
        async with kv.lease(60) as lease:
            assert not await lease.wait_lost(0.1)
        async with Registry(kv, "nobody").observe() as view:
            with pytest.raises(TimeoutError):
                await view.wait_for(bool, 0.1)
        with pytest.raises(TimeoutError, match=r"within 0\.1 s"):
            await runs.result(await runs.start(job), timeout=0.1)
        with pytest.raises(TimeoutError, match="never"):
            await until(bool, seconds=0.1, what="never")

    async def main(cluster, kv, runs):
        await asyncio.create_task(wait(kv, runs))

    simulated(main)()


@pytest.mark.parametrize("options", [{"timeout": 1}, {"heartbeat_timeout": 1}, {"timeout": 1, "transactional": True}])
def test_a_step_times_out_after_it_has_handled_a_failed_task_group(options):
    @step(retries=0, **options)
    async def slow(txn=None):
        await handle_a_failed_task_group()
        await asyncio.sleep(60)

    @workflow
    async def flow():
        try:
            await slow()
        except TimeoutError as error:
            return [str(error), repr(error.__cause__)]

    async def main(cluster, kv, runs):
        async with Worker(kv, [flow]):
            message, cause = await runs.result(await runs.start(flow))
        assert ("sent no heartbeat" if "heartbeat_timeout" in options else "took longer") in message
        assert cause == "None"

    simulated(main)()
