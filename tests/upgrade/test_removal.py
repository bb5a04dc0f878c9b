"""Older nodes remove any node that is down, so kvctl keeps them from giving up a shard."""

import pytest

from kvstore.testing.polling import until
from tests.upgrade.clusters import kvctl, released_cluster
from tests.upgrade.programs import RELEASE_0_4

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("replicas", [1, 3])
async def test_a_node_of_0_4_that_a_shard_needs_is_removed_only_with_force(tmp_path, replicas):
    cluster, _ = released_cluster(tmp_path, 3, RELEASE_0_4)
    async with cluster:
        for command in ("settings set rebalance=false", f"keyspaces create one --replicas {replicas}"):
            assert (await kvctl(cluster, command)).returncode == 0

        async def routes():
            tables = [(await cluster.get(name, "/v1/routes"))["shards"] for name in cluster.nodes]
            return [one for table in tables for one in table if one["keyspace"] == "one" and one["replicas"]]

        async def is_known_to_all():
            return len(await routes()) == 3

        await until(is_known_to_all)
        holder = (await routes())[0]["replicas"][0]["node"]
        other = min(set(cluster.nodes) - {holder})
        await cluster.kill(holder)

        async def is_down():
            return any(row["state"] == "dead" for row in await cluster.get(other, "/v1/members"))

        await until(is_down)
        done = await kvctl(cluster, f"node remove {holder} --yes", other)
        if replicas == 1:
            assert f"keyspace one can never have a majority without {holder}" in done.stderr
            assert await is_down()
            done = await kvctl(cluster, f"node remove {holder} --yes --force", other)
        assert done.stdout == f"removed {holder}\n", done.stderr
