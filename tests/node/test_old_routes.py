"""A client with stale routes gets one rejection per stale route that it uses, and then reaches the right shard.

The clients learn routes only from the replies to their operations. Each starts at a different point in a history of
splits, merges and moves. A connector records what they send.
"""

import msgspec
import pytest

from kvstore import operations as ops
from kvstore.client import Client
from kvstore.client.connection import WebSocketConnection, WebSocketConnector
from kvstore.testing import LocalCluster
from kvstore.wire.stream import (
    LINEARIZABLE,
    GetRoutes,
    Mutate,
    Read,
    Refused,
    Request,
    decode_requests,
)
from tests.node.routes import agreed, replies

CUTS = (b"f", b"m", b"t")
KEYS = (b"a", *CUTS)
"""One key for each of the final shards."""


class Shown(WebSocketConnector):
    """Records the requests sent over its connections."""

    def __init__(self) -> None:
        super().__init__()
        self.sent: list[Request] = []

    async def dial(self, address: str) -> WebSocketConnection:
        return ShownConnection(await super().dial(address), self.sent)


class ShownConnection(WebSocketConnection):
    def __init__(self, connection: WebSocketConnection, sent: list[Request]) -> None:
        super().__init__(connection.channel, connection.response)
        self._sent = sent

    def send_at_once(self, message: bytes) -> bool:
        done = super().send_at_once(message)
        self._sent += decode_requests(message) if done else ()
        return done

    async def send(self, message: bytes) -> None:
        self._sent += decode_requests(message)
        await super().send(message)


async def old_client(cluster: LocalCluster) -> tuple[Client, list[Request]]:
    """Return a client that has the current routes and gets updates only from replies, and the list of its requests."""
    connector = Shown()
    client = cluster.client(connector=connector, timeout=20.0)
    await client.open()
    await client.get_many(KEYS)
    assert client._dispatcher is not None
    client._dispatcher._keeper.close()  # before it subscribes to route changes
    connector.sent.clear()
    return client, connector.sent


async def moved_to(cluster: LocalCluster, name: str) -> bool:
    """Whether rebalancing has moved replicas to the new node."""
    return len(cluster.nodes[name].multiraft.core.replicas) > 1


async def split(cluster: LocalCluster, shard: int, cut: bytes) -> int:
    """Split the shard, wait for the routes to converge, and return the id of the right-hand shard."""
    answer = await cluster.nodes["n1"].admin.split(shard, cut)
    await cluster.until(lambda: agreed(cluster))
    return int(answer["child"])


async def refusals(cluster: LocalCluster, shard: int, *, keyspace: int) -> list[Refused]:
    """Send every node a write and a read of KEYS for the shard's first epoch, and return the rejections."""
    puts = msgspec.Raw(ops.encode([ops.Put(0, key, b"never") for key in KEYS]))
    gets = msgspec.Raw(ops.encode([ops.Get(0, key) for key in KEYS]))
    write = Mutate(1, shard, 1, 1_000, b"", 0, 0, puts, keyspace)
    read = Read(2, shard, 1, 1_000, LINEARIZABLE, gets, keyspace)
    answers = [answer for node in cluster.nodes.values() for answer in await replies(node.address, write, read)]
    refused = [answer for answer in answers if isinstance(answer, Refused) and answer.definite]
    assert len(refused) == len(answers)
    return refused


@pytest.mark.slow
async def test_old_routes_cost_one_refusal_each() -> None:
    async with LocalCluster(nodes=3) as cluster:
        await cluster.until(lambda: agreed(cluster))
        olds = [(1, *await old_client(cluster))]
        gone = await split(cluster, 2, b"k")
        olds.append((2, *await old_client(cluster)))
        await cluster.nodes["n1"].admin.merge(2, gone)
        shard = 2
        for cut in CUTS:
            shard = await split(cluster, shard, cut)
        olds.append((len(KEYS), *await old_client(cluster)))
        await cluster.add("n4")
        await cluster.until(lambda: moved_to(cluster, "n4"))
        await cluster.nodes["n1"].admin.placement.set_settings({"rebalance": False})
        await cluster.until(lambda: agreed(cluster))

        for written, (known, client, sent) in enumerate(olds, 1):
            await client.put_many([(key, b"%d" % written) for key in KEYS])
            assert not [frame for frame in sent if isinstance(frame, GetRoutes)], "the refusals say it all"
            frames = [frame for frame in sent if isinstance(frame, Mutate)]
            assert len(KEYS) <= len(frames) <= len(KEYS) + known
            records = [await client.get_record(key) for key in KEYS]
            assert [record and (record.value, record.version) for record in records] == [(b"%d" % written, written)] * 4

        starts = {b"", *CUTS}
        for shard in (2, gone):  # nodes that lead the shard, follow it or lack a replica, and a merged-away shard
            for refused in await refusals(cluster, shard, keyspace=1):
                assert {route.start for route in refused.routes} == starts
        for refused in await refusals(cluster, gone, keyspace=0):
            assert not refused.routes, "the owner of these keys was not reported"
