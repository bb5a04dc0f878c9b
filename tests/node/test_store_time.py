"""What simulated nodes report about the store's time after all their clocks were wrong."""

import asyncio
import random

import pytest

from tests.node.clocks import about, reported, restart, set_clocks
from tests.node.simulated import HOUR_MS, simulated_nodes


@pytest.mark.slow
@simulated_nodes()
async def test_the_offset_shrinks_as_doctor_predicts(nodes):
    await nodes.put("n1")
    assert reported(nodes) == (0, 0)
    set_clocks(nodes, 20_000)
    for passed in range(4, 25, 4):
        await asyncio.sleep(4)
        await nodes.put("n1")
        assert reported(nodes) == about(0, max(0, 20 - passed))
    set_clocks(nodes, 10_000)
    for passed in range(4, 25, 4):
        await asyncio.sleep(4)
        assert reported(nodes) == about(max(0, 10 - passed / 2), 0)


@pytest.mark.slow
@simulated_nodes()
async def test_a_time_that_is_ahead_is_reported_by_each_new_leader_without_a_write(nodes):
    set_clocks(nodes, 8 * HOUR_MS)
    await restart(nodes)
    await nodes.put("n1")
    set_clocks(nodes, 0)
    await restart(nodes)
    assert reported(nodes) == pytest.approx((8 * 3_600, 0), abs=10)
    nodes.cluster.pause(leader := nodes.leader())
    await asyncio.sleep(5)
    nodes.cluster.resume(leader)
    await asyncio.sleep(1)
    assert nodes[nodes.leader()].admin.status()["store_time"]["ahead_ms"] == pytest.approx(8 * HOUR_MS, abs=15_000)


@simulated_nodes()
async def test_one_wrong_clock_is_no_offset(nodes):
    await nodes.put("n1")
    nodes[nodes.leader()].clock.offset_ms = 8 * HOUR_MS
    for _ in range(10):
        await asyncio.sleep(1)
        assert reported(nodes) == about(0, 0)


@pytest.mark.parametrize("writes", [20, 32, 35, 38])
@simulated_nodes()
async def test_a_client_that_connects_during_a_failover_has_the_right_time(nodes, writes):
    """The survivors apply the old leader's last entry an election timeout after it was stamped."""
    for _ in range(writes):
        await nodes.put("n1")
        await asyncio.sleep(0.1)
    paused = nodes.leader()
    nodes.cluster.pause(paused)
    survivor = nodes[nodes.but(paused)[0]]

    async def error_ms(seconds):
        await asyncio.sleep(seconds)
        async with nodes.cluster.client(random.Random(seconds), timeout=10) as kv:
            await kv.get("k")
            return abs(kv.time() * 1_000 - survivor.clock.wall_ms())

    assert max(await asyncio.gather(*(error_ms(tenth / 10) for tenth in range(30)))) < 50
