"""A client's connection to a simulated node that leads two shards."""

import asyncio

import msgspec

from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.server.api.stream.session import StreamSession
from kvstore.wire.stream import Gets, Hello, Writes, decode_replies, encode
from tests.server.replica.splits import CHILD, split_at

KEYSPACE = 1


class Connection:
    def __init__(self, node):
        self.node = node
        self.replies = asyncio.Queue()
        self.session = StreamSession(
            node.service,
            limits=node.environment.config.limits,
            metrics=node.environment.metrics,
            node=node.name,
            cluster="c",
            wake=lambda: node.service.after_iteration(self._flush),
        )
        self.session.receive(encode([Hello(STREAM_PROTOCOL)]))
        assert decode_replies(self.session.take())[0].node_frames

    def _flush(self):
        while message := self.session.take():
            for reply in decode_replies(message):
                self.replies.put_nowait(reply)

    def ask(self, frame):
        self.session.receive(encode([frame]))
        return self.replies.get()

    async def get(self, *keys):
        return (await self.ask(Gets(1, KEYSPACE, list(keys)))).results

    def write(self, *operations, session=b"", keyspace=KEYSPACE):
        raw = msgspec.Raw(encode(operations))
        return self.ask(Writes(1, keyspace, 200, session, 0, self.node.router.stamp_ms(), raw))


async def read(node, key):
    route = node.router.find(KEYSPACE, key)
    return (await node.get(key, shard=route.id, version=route.version)).results[0]


async def two_shards(world):
    """A connection to the leader of both halves, which has collected support for them."""
    leader = await world.leader()
    await split_at(leader, b"m", CHILD)
    await asyncio.sleep(0.2)
    assert [await read(leader, key) for key in (b"a", b"z")] == [None, None]
    return Connection(leader)
