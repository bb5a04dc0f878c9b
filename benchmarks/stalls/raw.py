"""A client stream by hand, for frames that the client library does not make. See docs/protocol.md."""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import AsyncIterator, Iterable, Sequence

import aiohttp
import msgspec

from kvstore.base.limits import STREAM_PROTOCOL, STREAM_REPLY_BYTES_MAX
from kvstore.base.shards import Route
from kvstore.operations import Mutation, first_key
from kvstore.operations import encode as encode_operations
from kvstore.testing.process_cluster import ProcessCluster
from kvstore.wire.stream import GetRoutes, Hello, Mutate, Refused, Reply, Routes, Welcome, decode_replies, encode

TIMEOUT_MS = 20_000


class RawStream:
    """One connection, to a node that leads something; frames for shards led elsewhere are refused there."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, address: str, welcome: Welcome, routes: Routes) -> None:
        self._socket = socket
        self._address = address
        self._stamp = welcome.stamp
        self._routes = sorted((one for one in routes.routes if one.keyspace != 0), key=lambda route: route.start)
        self._frames = 0
        self.refused = 0

    @classmethod
    @contextlib.asynccontextmanager
    async def to(cls, http: aiohttp.ClientSession | None, cluster: ProcessCluster) -> AsyncIterator[RawStream]:
        """To the node that leads most shards. Raises aiohttp.ClientError, TimeoutError, OSError."""
        assert http is not None
        address = await _leading(http, cluster)
        async with http.ws_connect(f"http://{address}/v1/stream", max_msg_size=2 * STREAM_REPLY_BYTES_MAX) as socket:
            await socket.send_bytes(encode([Hello(STREAM_PROTOCOL, "benchmarks.stalls"), GetRoutes(1)]))
            replies: list[Reply] = []
            while len(replies) < 2:
                replies += await _received(socket)
            welcome = next(one for one in replies if isinstance(one, Welcome))
            yield cls(socket, address, welcome, next(one for one in replies if isinstance(one, Routes)))

    def mutation(self, operations: Sequence[Mutation], *, session: bytes, low: int) -> bytes:
        """An encoded frame for the shard of the first operation's key."""
        route = self._route(first_key(operations[0]))
        assert route is not None, "choose the key by `led`"
        self._frames += 1
        raw = msgspec.Raw(encode_operations(list(operations)))
        return encode(Mutate(self._frames, route.id, route.version, TIMEOUT_MS, session, low, self._stamp, raw))

    def led(self, keys: Iterable[bytes]) -> list[bytes]:
        """Those of the keys whose shards are led where this stream goes. Raises aiohttp.ClientConnectionError if there
        are none."""
        found = [key for key in keys if (route := self._route(key)) is not None and route.address == self._address]
        if not found:
            raise aiohttp.ClientConnectionError("this node no longer leads any of these shards")
        return found

    def _route(self, key: bytes) -> Route | None:
        """None: a gap, for a moment, while a shard is reshaped."""
        at = bisect_right(self._routes, key, key=lambda route: route.start) - 1
        route = self._routes[at] if at >= 0 else None
        return route if route is not None and (not route.end or key < route.end) else None

    async def ask(self, frames: Sequence[bytes]) -> None:
        """Send all of them as one message and wait for so many answers."""
        header = b"\xdd" + len(frames).to_bytes(4, "big")
        await self._socket.send_bytes(header + b"".join(frames))
        answered = 0
        while answered < len(frames):
            replies = await _received(self._socket)
            answered += len(replies)
            self.refused += sum(isinstance(one, Refused) for one in replies)


async def _leading(http: aiohttp.ClientSession, cluster: ProcessCluster) -> str:
    """HOST:PORT of the node that leads most shards, as any node knows it."""
    async with http.get(f"http://{cluster.endpoints[0]}/v1/routes") as response:
        shards = (await response.json())["shards"]
    addresses = [one["address"] for one in shards if one["address"]]
    return max(addresses, key=addresses.count, default=cluster.endpoints[0])


async def _received(socket: aiohttp.ClientWebSocketResponse) -> list[Reply]:
    message = await socket.receive()
    if message.type is not aiohttp.WSMsgType.BINARY:
        raise aiohttp.ClientConnectionError(f"the stream was closed: {message.data!r} {message.extra!r}")
    return decode_replies(message.data)
