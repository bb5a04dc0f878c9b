"""How long a new connection waits must not grow with the length of the loop's iterations times the queue's."""

import asyncio
import socket
from contextlib import ExitStack

import uvloop

from kvstore.server.config.node import split_address
from kvstore.testing import LocalCluster

CONNECTIONS = 100


def test_a_queue_of_connections_is_accepted_in_few_iterations():
    async def iterations():
        async with LocalCluster(1) as cluster:
            node, count = cluster.nodes["n1"], 0
            with ExitStack() as exits:
                for _ in range(CONNECTIONS):
                    exits.enter_context(socket.create_connection(split_address(node.address)))
                while node.metrics.gauge("kvstore_http_connections")["open"] < CONNECTIONS and count < 1_000:
                    await asyncio.sleep(0)
                    count += 1
        return count

    assert uvloop.run(iterations()) < CONNECTIONS // 4
