"""Stored schedules keep real time when the store's time is corrected."""

import asyncio

import pytest

from kvstore.runs.ticks import tick_of
from kvstore.workflows import Worker, Workflows, workflow
from tests.node.clocks import client, correct, real_ms, restart, set_clocks
from tests.node.simulated import HOUR_MS, simulated_nodes

ERROR_MS = 8 * HOUR_MS + 25_000  # no whole number of ticks


@workflow
async def noop() -> None:
    pass


@pytest.mark.slow
@simulated_nodes()
async def test_ticks_return_to_real_time_after_clocks_were_ahead(nodes):
    set_clocks(nodes, ERROR_MS)
    await restart(nodes)
    async with client(nodes) as kv, Worker(kv, [noop]):
        runs = Workflows(kv)
        for name, cron in (("minutely", "* * * * *"), ("daily", "0 0 * * *")):
            await runs.schedule(name, noop, cron=cron, tags={"of": name})
        await asyncio.sleep(65)
        set_clocks(nodes, 0)
        await asyncio.sleep(3)
        assert (await correct(nodes))["corrected"]
        await asyncio.sleep(35)  # the worker learns of the correction, and applies it
        began, earlier = real_ms(nodes) / 1_000, {run.id for run in await runs.list()}
        assert (await runs.describe_schedule("daily")).next_tick == (began // 86_400 + 1) * 86_400
        await asyncio.sleep(130)
        later = [run for run in await runs.list(tags={"of": "minutely"}) if run.id not in earlier]
        assert len(later) >= 2
        assert [run.created_at for run in later] == pytest.approx([tick_of(run.id).timestamp() for run in later], abs=2)
