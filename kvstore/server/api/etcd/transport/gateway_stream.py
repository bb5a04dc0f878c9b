"""A streaming RPC over HTTP: JSON objects in the request body, and one line per response.

Invariant: each response is one HTTP chunk, because some clients parse chunks rather than lines.
Invariant: queued messages are charged to the pool that `has_room` consults. While the stream waits for its client, they
           are charged to the connection instead, so a stalled client takes no room from the other streams.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Iterator

from aiohttp import web

from kvstore.base.limits import KIB
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.rpc import Call, Message, Method
from kvstore.server.api.etcd.transport import gateway_json
from kvstore.server.api.http.connection import push
from kvstore.server.resources.long_work import Slices
from kvstore.server.resources.pool import Hold, Pool

SMALL_REQUEST_BYTES_MAX = 64 * KIB  # for requests that hold no value
QUEUE_BYTES = 256 * KIB
READ_BYTES = 8 * KIB


def encode_response(method: Method, response: Message) -> Iterator[bytes]:
    """A handler may have serialized the response already."""
    if isinstance(response, bytes):
        response = getattr(pb, method.request.DESCRIPTOR.name.replace("Request", "Response")).FromString(response)
    return gateway_json.encode(response)


class JsonStream:
    """Implements `rpc.Stream`. The response starts with the first message, so an earlier error can set its status."""

    def __init__(
        self, method: Method, call: Call, request: web.Request, response: web.StreamResponse, pool: Pool
    ) -> None:
        self._method = method
        self._call = call
        self._request = request
        self._response = response
        self._splitter = gateway_json.Splitter(SMALL_REQUEST_BYTES_MAX)
        self._queue: deque[tuple[bytes | Composed, int]] = deque()  # with their sizes
        self._queued_bytes = 0
        self._queued = Hold(pool, call.keyspace)
        self._writing = False
        self._changed = asyncio.Event()
        self._written = asyncio.Event()

    async def receive(self) -> Message | None:
        await asyncio.sleep(0)  # a body full of requests must not monopolize the event loop
        slices = self._call.slices()
        while (document := self._splitter.take()) is None:
            if not (data := await self._request.content.read(READ_BYTES)):
                self._splitter.finish()
                return None
            if not gateway_json.is_cheap(data):
                await slices.next()
            self._splitter.feed(data)
        return await self._call.slices().run(gateway_json.decode(self._method.request, document))

    def send(self, response: Message) -> None:
        data = response if isinstance(response, bytes | Composed) else response.SerializeToString()
        size = len(data) if isinstance(data, bytes) else data.size()
        self._queue.append((data, size))
        self._queued_bytes += size
        self._charge()
        self._changed.set()

    def _charge(self) -> None:
        size = min(self._queued_bytes, self._queued.pool.total // 4)  # one huge message must not stop other keyspaces
        self._queued.resize(0 if self._writing else size)

    def has_room(self) -> bool:
        renews = self._method.request is pb.LeaseKeepAliveRequest
        return not self._is_full() and (renews or self._queued.pool.allows(self._queued.keyspace))

    def _is_full(self) -> bool:
        return self._writing or self._queued_bytes >= QUEUE_BYTES

    async def drain(self) -> None:
        while not self.has_room():
            if self._is_full():
                self._written.clear()
                await self._written.wait()
            elif (turn := await self._queued.pool.wait(self._queued.keyspace, None)) is not None:
                turn.release()

    async def serve(self, handler: Awaitable[None]) -> None:
        """Write everything that the handler sends, and then raise its error, if any."""
        task = asyncio.ensure_future(handler)
        task.add_done_callback(lambda _: self._changed.set())
        slices = self._call.slices()
        try:
            while self._queue or not task.done():
                if self._queue:
                    await self._write(*self._queue.popleft(), slices)
                else:
                    self._changed.clear()
                    await self._changed.wait()
                    slices = self._call.slices()
            task.result()
        finally:
            self._writing = True  # never reset, so that nothing more is charged
            self._charge()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self._queue.clear()  # a handler in a reference cycle keeps this stream until the next garbage collection

    async def _write(self, data: bytes | Composed, size: int, slices: Slices) -> None:
        await self._response.prepare(self._request)
        line = [b'{"result":']
        for piece in encode_response(self._method, data):
            line.append(piece)
            await slices.pause()
        whole, self._writing = b"".join((*line, b"}\n")), True
        del line
        self._charge()
        await push(self._request, self._response, self._call.keyspace, whole, self._queued_bytes)
        self._queued_bytes, self._writing = self._queued_bytes - size, False
        self._charge()
        self._written.set()
