"""Increments in the transactions of steps."""

import pytest

from kvstore.workflows import RunFailed, Worker, step, workflow
from tests.workflows.simulated import simulated

pytestmark = pytest.mark.medium


@step(transactional=True, retries=0)
async def count(txn, key):
    txn.put("counted", key)
    txn.incr(key, 2)


@workflow
async def counting(key):
    await count(key)


@simulated
async def test_each_step_increments_once_or_fails_without_a_write(cluster, kv, runs):
    await kv.put("name", "text")
    async with Worker(kv, [counting]):
        for run_id in [await runs.start(counting, "total") for _ in range(5)]:
            await runs.result(run_id)
        with pytest.raises(RunFailed, match="cannot increment b'name'"):
            await runs.result(await runs.start(counting, "name"))
    assert await kv.get_many(["total", "name", "counted"]) == [b"10", b"text", b"total"]
