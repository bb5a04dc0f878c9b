"""Waits until all nodes have the same routes."""

from typing import Any

from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.client.connection import WebSocketConnector
from kvstore.testing import LocalCluster
from kvstore.wire.stream import GetRoutes, Hello, Reply, Request, Routes, decode_replies, encode


async def replies(address: str, *frames: Request) -> list[Reply]:
    """Send the frames directly to this node and return its replies, sorted by id."""
    connector = WebSocketConnector()
    try:
        connection = await connector.dial(address)
        await connection.send(encode([Hello(STREAM_PROTOCOL)]))
        await connection.receive()
        await connection.send(encode(frames))
        reported: list[Any] = []
        while len(reported) < len(frames):
            reported += decode_replies(await connection.receive())
        return sorted(reported, key=lambda reply: reply.id)
    finally:
        await connector.close()


async def agreed(cluster: LocalCluster) -> bool:
    """Whether all nodes have the same routes with the correct leaders, and no operator is running."""
    reported = []
    for node in cluster.nodes.values():
        (answer,) = await replies(node.address, GetRoutes(1))
        assert isinstance(answer, Routes)
        reported.append({(route.id, route.version, route.conf, route.leader) for route in answer.routes})
    leads = [name is not None and cluster.nodes[name].multiraft.leads(shard) for shard, _, _, name in reported[0]]
    operators = await cluster.nodes["n1"].admin.placement.operators()
    return (
        all(leads)
        and all(one == reported[0] for one in reported)
        and all(row["state"] != "running" for row in operators)
    )
