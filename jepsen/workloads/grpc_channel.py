"""A small gRPC client on any asyncio transport, so that real and simulated runs send the same bytes.

It needs the `etcd` extra.

Invariant: nothing is retried, and a call ends with OK only if the server's trailers say so.
"""

import asyncio
import struct
from collections import deque
from contextlib import suppress
from typing import cast
from urllib.parse import unquote

import ngh2

WINDOW_BYTES = 16 << 20
_PREFIX = struct.Struct(">BI")


class GrpcError(Exception):
    """`status` is None if the call ended without one."""

    def __init__(self, status: int | None, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class GrpcCall:
    def __init__(self, channel: GrpcChannel, stream_id: int) -> None:
        self._channel = channel
        self._id = stream_id
        self._buffer = bytearray()
        self._messages: deque[bytes] = deque()
        self._changed = asyncio.Event()
        self._end: tuple[int | None, str] | None = None

    def send(self, message: bytes, *, last: bool = False) -> None:
        if self._end is None:
            with suppress(ngh2.NGH2Error):  # the stream has closed, which `receive` reports
                self._channel.h2.send_data(self._id, _PREFIX.pack(0, len(message)) + message, end_stream=last)
            self._channel.flush()

    async def receive(self) -> bytes | None:
        """The next message, or None after a successful end. Raises GrpcError."""
        while not self._messages and self._end is None:
            self._changed.clear()
            await self._changed.wait()
        if self._messages:
            return self._messages.popleft()
        assert self._end is not None
        if self._end[0] != 0:
            raise GrpcError(*self._end)
        return None

    def cancel(self) -> None:
        if self._end is None:
            self.on_end(None, "cancelled")
            with suppress(ngh2.NGH2Error):
                self._channel.h2.reset_stream(self._id)
            self._channel.flush()

    def on_data(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _PREFIX.size and len(buffer) >= (end := _PREFIX.size + _PREFIX.unpack_from(buffer)[1]):
            self._messages.append(bytes(buffer[_PREFIX.size : end]))
            del buffer[:end]
            self._changed.set()

    def on_end(self, status: int | None, message: str) -> None:
        self._end = self._end or (status, message)
        self._changed.set()


class GrpcChannel(asyncio.Protocol):
    """One HTTP/2 connection."""

    def __init__(self, token: str = "") -> None:
        self.h2 = ngh2.Connection(ngh2.Role.CLIENT)
        self._token = token
        self._calls: dict[int, GrpcCall] = {}
        self._transport: asyncio.Transport | None = None

    @property
    def usable(self) -> bool:
        return self._transport is not None and self.h2.can_send_request

    def call(self, path: str) -> GrpcCall:
        """The channel must be usable."""
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "kvstore"}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        if self._token:
            headers["token"] = self._token
        stream_id = self.h2.send_request([(name.encode(), value.encode()) for name, value in headers.items()])
        call = self._calls[stream_id] = GrpcCall(self, stream_id)
        return call

    def flush(self) -> None:
        if self._transport is not None and (data := self.h2.data_to_send()):
            self._transport.write(data)

    def close(self) -> None:
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
        while self._calls:
            self._calls.popitem()[1].on_end(None, "the connection closed")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.h2.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: WINDOW_BYTES})
        self.h2.set_local_window_size(WINDOW_BYTES)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.close()

    def data_received(self, data: bytes) -> None:
        if self._transport is None:
            return
        self.h2.receive_data(data)
        for event in self.h2.events():
            if isinstance(event, ngh2.ConnectionClosed):
                self.close()
            elif (call := self._calls.get(getattr(event, "stream_id", 0))) is None:
                continue
            elif isinstance(event, ngh2.DataReceived):
                call.on_data(event.data)
            elif isinstance(event, ngh2.ResponseReceived | ngh2.TrailersReceived):
                headers = dict(event.headers)
                if b"grpc-status" in headers:
                    call.on_end(int(headers[b"grpc-status"]), unquote(headers.get(b"grpc-message", b"")))
            elif isinstance(event, ngh2.StreamClosed):
                self._calls.pop(event.stream_id).on_end(None, "the stream was reset")
        self.flush()
