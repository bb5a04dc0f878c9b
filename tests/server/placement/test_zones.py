"""Whole nodes in simulated time: zones separate the replicas of every shard, whichever nodes were founders."""

import dataclasses
import random
from collections import Counter

import pytest

from jepsen.sim import cluster as simulation
from jepsen.sim import swarm
from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.loop import VirtualLoop
from kvstore.base.ids import META_SHARD
from kvstore.server.config.node import NodeConfig


async def lose_a_zone(cluster, zones):
    def crowded():
        for shard in (META_SHARD, *cluster.shards()):
            leader = cluster.leader(shard)
            if leader is None:
                return f"shard {shard} has no leader"
            (row,) = [row for row in cluster.machines[leader].node.admin.shards() if row["id"] == shard]
            voters = Counter(zones.get(one["node"]) for one in row["replicas"] if one["role"] == "voter")
            even = [1, 2, 2] if shard == META_SHARD and len(zones) >= 5 else [1, 1, 1]
            if row["joint"] or None in voters or sorted(voters.values()) != even:
                return f"shard {shard} has voters in {voters}"
        return None

    await cluster.begin()
    for _ in range(len(zones) - 3):
        cluster.join()
    await cluster.wait_started()
    assert await cluster.administer("n1", cluster.machines["n1"].node.admin.keyspaces.create("shop", None)) == "done"
    await until(lambda: None if len(cluster.shards()) == 2 else "the new keyspace has no leader", seconds=60)
    await until(crowded, seconds=120)
    cluster.kill(*(name for name, zone in zones.items() if zone == "a"))
    for keyspace in ("default", "shop"):
        async with cluster.client(random.Random(1), timeout=60, keyspace=keyspace) as kv:
            await kv.put("key", b"value")
    await until(lambda: None if cluster.leader(META_SHARD) else "the meta group has no leader", seconds=60)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["aabc", "aabbc", "aaabbcc"])
def test_founders_in_one_zone_do_not_keep_a_majority(layout, monkeypatch):
    """The first three nodes are the founders, as in the Helm chart, whose scheduler may put them in one zone."""
    zones = {f"n{number}": zone for number, zone in enumerate(layout, 1)}

    def labelled(**settings):
        return NodeConfig(**settings, labels={"zone": zones[settings["name"]], "host": settings["name"]})

    monkeypatch.setattr(simulation, "NodeConfig", labelled)
    options = dataclasses.replace(swarm.draw(1, ("register",), ()), nodes=3, loss=0)
    loop = VirtualLoop()
    try:
        loop.run_until_complete(lose_a_zone(SimCluster(loop, options, random.Random(1)), zones))
    finally:
        loop.end()
