"""A minimal gRPC client. It costs about as much CPU per call as kvstore's own client; grpcio would be the bottleneck.

Like that client, it sends the calls of one loop iteration in one write.

Invariant: it ignores the server's flow control, so callers keep less than 48 KiB of requests unanswered on a
           connection, and each request within one frame.
Source: RFC 9113 (frames), RFC 7541 (header compression), gRPC over HTTP/2.
"""

import asyncio
import itertools
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
ACK = END_STREAM = 1
END_HEADERS = 4
WINDOW = (1 << 31) - 1
FRAME_BYTES_MAX = 16_384
FIRST_DYNAMIC_INDEX = 62
_FRAME = struct.Struct(">IBI")  # length and type, flags, stream
_MESSAGE = struct.Struct(">xI")


class GrpcError(Exception):
    """A call failed, or the connection ended."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    assert len(payload) <= FRAME_BYTES_MAX
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


class Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._ids = itertools.count(1, 2)
        self._calls: dict[int, tuple[asyncio.Future[bytes], list[bytes], str]] = {}
        self._streams: dict[int, tuple[Callable[[bytes], None], bytearray]] = {}
        self._indexed: list[tuple[str, str]] = []  # the server's header table, newest first; it never fills
        self._header_blocks: dict[str, bytes] = {}
        self._unsent: list[bytes] = []
        self._unread = b""
        self._received = 0  # since the last window update
        self._error: GrpcError | None = None

    def call(self, method: str, request: bytes) -> asyncio.Future[bytes]:
        """The serialized response of a unary call. Raises GrpcError."""
        stream, future = self._start(method), self._loop.create_future()
        self._calls[stream] = future, [], method
        self.send(stream, request, END_STREAM)
        return future

    def open_stream(self, method: str, on_message: Callable[[bytes], None]) -> int:
        stream = self._start(method)
        self._streams[stream] = on_message, bytearray()
        return stream

    def send(self, stream: int, request: bytes, flags: int = 0) -> None:
        self._write(frame(DATA, flags, stream, _MESSAGE.pack(len(request)) + request))

    def stop_reading(self) -> None:
        self._transport.pause_reading()

    def _start(self, method: str) -> int:
        if self._error:
            raise self._error
        stream = next(self._ids)
        self._write(frame(HEADERS, END_HEADERS, stream, self._header_blocks.get(method) or self._headers(method)))
        return stream

    def _headers(self, method: str) -> bytes:
        block, known = b"\x83\x86", len(self._indexed)  # POST, http
        for field in (
            (":path", method),
            (":authority", "etcd"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ):
            if field in self._indexed:
                block += bytes([0x80 | FIRST_DYNAMIC_INDEX + self._indexed.index(field)])
            else:
                block += b"\x40" + b"".join(bytes([len(text)]) + text.encode() for text in field)
                self._indexed.insert(0, field)
        if len(self._indexed) == known:
            self._header_blocks[method] = block
        else:
            self._header_blocks.clear()  # a new entry shifts every index
        return block

    def _write(self, data: bytes) -> None:
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(data)

    def _flush(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._unsent))
        self._unsent.clear()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        settings = frame(SETTINGS, 0, 0, b"\0\x04" + WINDOW.to_bytes(4))  # the receive window of a stream
        self._write(PREFACE + settings + frame(WINDOW_UPDATE, 0, 0, (WINDOW - 65_535).to_bytes(4)))

    def connection_lost(self, error: Exception | None) -> None:
        self._error = self._error or GrpcError(f"the connection was closed: {error}")
        for future, _, _ in self._calls.values():
            if not future.done():
                future.set_exception(self._error)
        self._calls.clear()

    def data_received(self, data: bytes) -> None:
        buffer, at = self._unread + data, 0
        while (start := at + _FRAME.size) <= len(buffer):
            head, flags, stream = _FRAME.unpack_from(buffer, at)
            if (end := start + (head >> 8)) > len(buffer):
                break
            self._on_frame(head & 0xFF, flags, stream, buffer[start:end])
            at = end
        self._unread = buffer[at:]
        if self._received > WINDOW // 4:
            self._write(frame(WINDOW_UPDATE, 0, 0, self._received.to_bytes(4)))
            self._received = 0

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == DATA:
            self._received += len(payload)
            if stream in self._calls:
                self._calls[stream][1].append(payload)
            else:
                self._on_stream_data(stream, payload)
        elif (kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM)) and stream in self._calls:
            future, parts, method = self._calls.pop(stream)
            if future.done():
                return
            if parts and kind == HEADERS:
                future.set_result(b"".join(parts)[_MESSAGE.size :])
            else:  # a gRPC error has trailers and no message
                future.set_exception(GrpcError(f"{method} failed: {payload!r}"))
        elif kind in (SETTINGS, PING) and not flags & ACK:
            self._write(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == GOAWAY:
            self._error = GrpcError(f"the server ended the connection: {payload!r}")
            self._transport.abort()

    def _on_stream_data(self, stream: int, payload: bytes) -> None:
        on_message, buffer = self._streams[stream]
        buffer += payload
        at = 0
        while (start := at + _MESSAGE.size) <= len(buffer):
            if (end := start + _MESSAGE.unpack_from(buffer, at)[0]) > len(buffer):
                break
            on_message(bytes(buffer[start:end]))
            at = end
        del buffer[:at]


@asynccontextmanager
async def connect(address: str) -> AsyncIterator[Connection]:
    host, port = address.rsplit(":", 1)
    transport, connection = await asyncio.get_running_loop().create_connection(Connection, host, int(port))
    try:
        yield connection
    finally:
        transport.abort()
