"""A streaming RPC over HTTP: JSON objects in the request body, and one line per response.

Invariant: each response is one HTTP chunk, because some clients parse chunks rather than lines.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable

from aiohttp import web

from kvstore.api.etcd import gateway_json
from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.rpc import Message, Method
from kvstore.base.limits import KIB

SMALL_REQUEST_BYTES_MAX = 64 * KIB  # for requests that hold no value
QUEUE_BYTES = 256 * KIB
READ_BYTES = 8 * KIB


async def encode_response(method: Method, response: Message) -> bytes:
    """A handler may have serialized the response already."""
    if isinstance(response, bytes):
        response = getattr(pb, method.request.DESCRIPTOR.name.replace("Request", "Response")).FromString(response)
    return await gateway_json.encode(response)


class JsonStream:
    """Implements `rpc.Stream`. The response starts with the first message, so an earlier error can set its status."""

    def __init__(self, method: Method, request: web.Request, response: web.StreamResponse) -> None:
        self._method = method
        self._request = request
        self._response = response
        self._splitter = gateway_json.Splitter(SMALL_REQUEST_BYTES_MAX)
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._changed = asyncio.Event()
        self._written = asyncio.Event()

    async def receive(self) -> Message | None:
        await asyncio.sleep(0)  # a body full of requests must not monopolize the event loop
        while (document := self._splitter.take()) is None:
            if not (data := await self._request.content.read(READ_BYTES)):
                self._splitter.finish()
                return None
            self._splitter.feed(data)
        return gateway_json.decode(self._method.request, document)

    def send(self, response: Message) -> None:
        data = response if isinstance(response, bytes) else response.SerializeToString()
        self._queue.append(data)
        self._queued_bytes += len(data)
        self._changed.set()

    def has_room(self) -> bool:
        return self._queued_bytes < QUEUE_BYTES

    async def drain(self) -> None:
        while not self.has_room():
            self._written.clear()
            await self._written.wait()

    async def serve(self, handler: Awaitable[None]) -> None:
        """Write everything that the handler sends, and then raise its error, if any."""
        task = asyncio.ensure_future(handler)
        task.add_done_callback(lambda _: self._changed.set())
        try:
            while self._queue or not task.done():
                if self._queue:
                    await self._write(self._queue.popleft())
                else:
                    self._changed.clear()
                    await self._changed.wait()
            task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _write(self, data: bytes) -> None:
        await self._response.prepare(self._request)
        await self._response.write(b'{"result":%b}\n' % await encode_response(self._method, data))
        self._queued_bytes -= len(data)
        self._written.set()
