"""Moves the default keyspace's leader, so that a test reads a chosen node's copy, and waits for its replicas."""

import contextlib

from kvstore.base.errors import KVError
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until


async def make_leader(cluster: LocalCluster, name: str) -> None:
    """Turn rebalancing off first, which might move the leadership back."""

    async def led() -> bool:
        leader = await cluster.leader()
        if leader != name:
            with contextlib.suppress(KVError):  # member records are reloaded only every 0.5 s
                await cluster.nodes[leader].admin.transfer(2, name)
        return leader == name

    await cluster.until(led)


async def wait_replicated(cluster, *names):
    """Wait until shards 1 and 2 have voters on exactly these nodes.

    Replica ids are compared too, because a new node may have its predecessor's name.
    """

    async def everywhere():
        for shard in (1, 2):
            rows = await cluster.get(await cluster.leader(shard), "/v1/shards")
            row = next((row for row in rows or () if row["id"] == shard), None)
            if row is None or row["joint"] or len(row["replicas"]) != len(names):
                return False
            voters = {place["node"]: place["replica_id"] for place in row["replicas"] if place["role"] == "voter"}
            own = {name: await cluster.replica(name, shard) or {} for name in names}
            if voters != {name: one.get("replica_id") for name, one in own.items()}:
                return False
        return True

    await until(everywhere)
