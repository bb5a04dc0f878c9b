"""Starts single nodes in the test process, and builds the URLs of their routes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.node import Node
from kvstore.server.config.node import NodeConfig
from kvstore.testing import TEST_MAP_BYTES, FreePort, LocalCluster

FAST: dict[str, Any] = {"election_ms": 300, "tick_ms": 20, "heartbeat_ms": 40}


@asynccontextmanager
async def running(nodes: int = 3, **settings: Any) -> AsyncIterator[tuple[LocalCluster, aiohttp.ClientSession]]:
    async with LocalCluster(nodes=nodes, **FAST, **settings) as cluster, aiohttp.ClientSession() as http:
        yield cluster, http


def url(cluster: LocalCluster, name: str, path: str) -> str:
    return f"http://{cluster.address(name)}{path}"


@asynccontextmanager
async def open_node(data: Path) -> AsyncIterator[Node]:
    """Configured with a wildcard address, but given loopback sockets."""
    port = FreePort.take()
    listen = port.address.replace("127.0.0.1", "0.0.0.0")
    small = {"map_bytes": TEST_MAP_BYTES, "reserve_bytes": 0}
    config = NodeConfig(name="n1", data=data, listen=listen, advertise=port.address, insecure=True, **small)
    node = Node(config, listener=port.listener, datagrams=port.datagrams)
    await node.start()
    try:
        yield node
    finally:
        await node.kill()
