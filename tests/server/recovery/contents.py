"""Fills a cluster before it is lost, and reads what has survived."""

from collections.abc import Awaitable, Callable
from pathlib import Path

from kvstore.base.errors import KVError
from kvstore.client import Client
from kvstore.server.recovery.survey import NodeSurvey, stopped_node, survey
from kvstore.testing import LocalCluster

KEYS = 60


async def look_at(path: Path) -> NodeSurvey:
    async with stopped_node(path) as node:
        return survey(node)


async def fill(cluster: LocalCluster, client: Client) -> dict[bytes, bytes]:
    """Write keys to two shards and wait until every node has flushed them."""
    data = {b"%03d" % number: b"v%d" % number for number in range(KEYS)}
    await client.put_many(data)
    await cluster.nodes["n1"].admin.split(2, b"030")
    await client.put_many([(key, value + b"!") for key, value in data.items()])

    async def applied_and_flushed() -> bool:
        routes = await client.routes()
        for one in cluster.nodes.values():
            for route in routes:
                (await one.admin.backups.open(route.id, route.start, b"")).close()  # open() waits for a flush
        return len(routes) == 2

    await cluster.until(_with(applied_and_flushed))
    return {key: value + b"!" for key, value in data.items()}


def _with(once: Callable[[], Awaitable[bool]]) -> Callable[[], Awaitable[bool]]:
    async def tried() -> bool:
        try:
            return await once()
        except KVError:
            return False

    return tried
