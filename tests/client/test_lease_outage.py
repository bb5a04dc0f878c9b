"""The Python client's leases and snapshots through an outage that is longer than their TTL, on simulated nodes."""

import asyncio

from kvstore.recipes import Registry
from tests.server.service.watch_world import run


async def outage(world, seconds):
    world.cluster.kill(*world.cluster.names)
    await asyncio.sleep(seconds)
    world.cluster.start(*world.cluster.names)


def test_a_lost_lease_is_revoked_when_the_store_returns():
    async def scenario(world):
        async with world.kv.lease(20, timeout=1) as lease:
            await world.kv.put("owner", "me", lease=lease)
            down = asyncio.ensure_future(outage(world, 25))
            assert await lease.wait_lost()
        await down
        await asyncio.sleep(8)
        assert await world.kv.get("owner") is None

    run(scenario, nodes=1)


def test_an_instance_stays_registered():
    async def scenario(world):
        async with Registry(world.kv, "web", ttl=10).register("a") as registration:
            before = await world.kv.get_record(registration.key)
            await outage(world, 50)
            assert not registration.registered
            await asyncio.sleep(20)
            assert registration.registered
            assert (await world.kv.get_record(registration.key)).create_revision == before.create_revision
            assert len(await world.kv.leases()) == 1
        assert await world.kv.leases() == []

    run(scenario, nodes=1)


def test_a_snapshot_that_is_still_renewed_survives():
    async def scenario(world):
        await world.configure(history_seconds=1)
        await world.kv.put("k", "old")
        async with world.kv.snapshot() as snapshot:
            await world.kv.put("k", "new")
            await outage(world, 62)  # it ends between two attempts to renew
            await asyncio.sleep(25)
            assert await snapshot.get("k") == b"old"

    run(scenario, nodes=1)
