"""Moves the default keyspace's leader, so that a test reads a chosen node's copy."""

import contextlib

from kvstore.base.errors import KVError
from kvstore.testing import LocalCluster


async def make_leader(cluster: LocalCluster, name: str) -> None:
    """Turn rebalancing off first, which might move the leadership back."""

    async def led() -> bool:
        leader = await cluster.leader()
        if leader != name:
            with contextlib.suppress(KVError):  # member records are reloaded only every 0.5 s
                await cluster.nodes[leader].admin.transfer(2, name)
        return leader == name

    await cluster.until(led)
