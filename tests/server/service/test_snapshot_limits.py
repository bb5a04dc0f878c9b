"""What floods of snapshots and of stored results, and outages, do to other callers. The nodes are simulated."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from kvstore.base.errors import Overloaded
from kvstore.base.limits import MIB
from kvstore.operations import Get, Put
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS
from kvstore.server.state import pins
from tests.server.service.watch_world import run


@pytest.mark.slow
def test_an_open_snapshot_survives_a_quorum_outage_longer_than_its_ttl():
    async def scenario(world):
        kv, cluster = world.kv, world.cluster
        await world.configure(history_seconds=0)
        await kv.put("k", "old")
        async with kv.snapshot() as view:
            await kv.put("k", "new")
            cluster.kill("n1", "n2")
            await asyncio.sleep(SNAPSHOT_TTL_MS / 1_000 + 15)
            cluster.start("n1", "n2")
            await asyncio.sleep(30)
            assert await view.get("k") == b"old"

    run(scenario, nodes=3)


def test_a_flood_of_snapshots_is_refused_and_leaves_others_open(monkeypatch):
    monkeypatch.setattr(pins, "PINS_MAX", pins.CUTS_RESERVED + 11)  # of which one connection gets 8

    async def scenario(world):
        kv = world.kv
        await world.configure(history_seconds=0)
        await world.admin(lambda admin: admin.keyspaces.create("other", None))
        await kv.put("k", "old")
        async with AsyncExitStack() as stack:
            views = [await stack.enter_async_context(kv.snapshot()) for _ in range(8)]
            await kv.put("k", "new")
            with pytest.raises(Overloaded, match="open snapshots"):
                await stack.enter_async_context(kv.snapshot(timeout=2))
            other = await stack.enter_async_context(world.cluster.client(world.rng, timeout=30, keyspace="other"))
            assert await (await stack.enter_async_context(other.snapshot())).count() == 0
            await asyncio.sleep(SNAPSHOT_TTL_MS / 1_000 + 5)  # only renewals keep them now
            assert await views[0].get("k") == b"old"

    run(scenario, nodes=1)


@pytest.mark.parametrize("evicts", [False, True])
def test_a_flood_of_stored_results_fails_no_other_write(monkeypatch, evicts):
    if evicts:  # as many smaller results would
        monkeypatch.setattr("kvstore.server.state.sessions.LARGE_BYTES", 100 * MIB)

    async def scenario(world):
        kv, floors = world.kv, set()
        await world.admin(lambda admin: admin.split(2, b"m"))
        await kv.put("large", bytes(MIB))

        async def flood():
            async with world.cluster.client(world.rng, timeout=30) as heavy:  # it never acknowledges its result
                await heavy.batch([Get(0, b"large")] * 7 + [Put(0, b"b", b"")])
            floors.update(replica.state.floor for replica in world.replicas().values())

        async def count(key):
            for number in range(1, 41):
                await kv.batch().put(key + "0", "").put("z" + key, "").commit()
                assert await kv.incr(key) == number

        await asyncio.gather(*[count(key) for key in "acd"], *[flood() for _ in range(16)])
        assert (max(floors) > 0) is evicts

    run(scenario, nodes=3)
