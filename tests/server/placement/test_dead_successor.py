"""A leadership transfer blocks the shard's writes, so it must not wait for a node that is known to be dead."""

import asyncio

from tests.server.service.watch_world import run


def test_a_transfer_to_a_node_that_has_just_crashed_does_not_block_writes():
    async def scenario(world):
        await world.kv.put(b"k", b"")
        leader = next(name for name, one in world.replicas().items() if one.is_leader)
        dead = max(world.replicas().keys() - {leader})
        await asyncio.sleep(0.2)
        world.cluster.kill(dead)
        await asyncio.sleep(0.1)
        node = world.cluster.machines[leader].node
        transfer = asyncio.ensure_future(world.cluster.administer(leader, node.admin.transfer(2, dead)))
        await asyncio.sleep(0.05)
        async with asyncio.timeout(0.3):  # simulated seconds
            await world.kv.put(b"k", b"")
        assert await transfer != "done"

    run(scenario, nodes=3)
