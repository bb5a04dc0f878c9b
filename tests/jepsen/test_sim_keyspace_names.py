"""A keyspace is never reported as missing while a restarted cluster replays its logs."""

import asyncio
import dataclasses
import random

from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.loop import VirtualLoop
from kvstore.base.ids import META_SHARD


async def restart_and_list(cluster):
    await cluster.begin()
    assert await cluster.administer("n1", cluster.machines["n1"].node.admin.keyspaces.create("shop", None)) == "done"
    cluster.kill(*cluster.names)
    cluster.start(*cluster.names)
    while (name := cluster.leader(META_SHARD)) is None:  # noqa: ASYNC110 (virtual time)
        await asyncio.sleep(0.001)
    machine = cluster.machines[name]
    assert machine.node.multiraft.core.replicas[META_SHARD].leads is None, "it has not applied the earlier terms yet"
    return [row["name"] for row in await machine.process.spawn(machine.node.admin.keyspaces.all(), "list")]


def test_a_new_meta_leader_lists_keyspaces_only_after_applying_its_log():
    options = dataclasses.replace(
        swarm.draw(1, ("register",), ()), nodes=3, latency_seconds=(0.01, 0.02), flush_ms=60_000
    )
    loop = VirtualLoop()
    try:
        names = loop.run_until_complete(restart_and_list(SimCluster(loop, options, random.Random(1))))
    finally:
        loop.end()
    assert names == ["default", "shop"]
