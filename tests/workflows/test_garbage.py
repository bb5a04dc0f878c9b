"""A finished run is freed by reference counting. The cost budget cannot see the garbage collector's work."""

import asyncio
import gc
import time
import weakref

import pytest

from kvstore.workflows import Worker, current, publish, step, workflow
from tests.workflows.simulated import simulated


@pytest.fixture(autouse=True)
def without_collector():
    gc.disable()
    yield
    gc.enable()


@simulated
async def test_a_finished_run_needs_no_collector(cluster, kv, runs):
    journals = []

    @step
    async def observe() -> None:
        journals.append(weakref.ref(current().progress.journal))
        publish("seen", True)

    @step
    def plain() -> None:
        current().heartbeat()

    @step(transactional=True)
    async def store(txn) -> None:
        txn.put("k", "v")

    @workflow
    async def each_kind_of_step() -> None:
        await observe()
        await plain()
        await store()

    async with Worker(kv, [each_kind_of_step]):
        for _ in range(3):
            await runs.result(await runs.start(each_kind_of_step))
        await asyncio.to_thread(time.sleep, 60)  # the simulated loop keeps its last job, and cancelled timers until due
        assert [journal() for journal in journals] == [None] * 3
