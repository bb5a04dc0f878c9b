"""The driver also decides between its rounds, when it may have heard of a shard but not yet of its keyspace."""

import asyncio

import pytest

from kvstore.server.placement import coordinator
from tests.server.service.watch_world import run


@pytest.mark.parametrize("factor", [1, 5])
def test_a_new_keyspace_is_never_given_the_default_replication_factor(factor, monkeypatch):
    monkeypatch.setattr(coordinator, "ROUND_SECONDS", 2.0)

    async def scenario(world):
        await asyncio.sleep(10)
        for number in range(3):
            await world.admin(lambda admin, name=f"k{number}": admin.keyspaces.create(name, factor))
            for _ in range(23):
                await world.admin(lambda admin: admin.placement.scatter([2], None))  # makes the driver decide
                await asyncio.sleep(0.1)
        assert len({replica.group for _, replica in world.cluster.replicas()}) == 5
        rows = await world.cluster.machines["n1"].node.admin.placement.operators()
        assert not [row["reason"] for row in rows if row["kind"] == "repair" and row["shard"] > 2]

    run(scenario, nodes=5)
