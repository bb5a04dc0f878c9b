"""Passes an HTTP/2 request that is not gRPC to the JSON gateway, over an HTTP/1.1 connection in memory.

Invariant: the HTTP/2 library has rejected line breaks in headers and a wrong content-length, so one stream is exactly
           one request.
"""

import asyncio
from typing import Any

import httptools

from kvstore.base.limits import KIB
from kvstore.server.api.etcd.transport.http2 import Exchange, Http2Connection
from kvstore.server.api.http.connection import Connection
from kvstore.server.api.http.server import BoundedServer

BRIDGE_BYTES = 256 * KIB  # charged for aiohttp's objects and its read buffer
_DROPPED_HEADERS = frozenset({b"connection", b"expect", b"host", b"keep-alive", b"te", b"transfer-encoding"})


class JsonBridge(Exchange, asyncio.Transport):
    """An exchange to the HTTP/2 connection, a transport to aiohttp, and the callbacks of the response parser."""

    def __init__(
        self, connection: Http2Connection, stream_id: int, headers: dict[bytes, bytes], server: BoundedServer
    ) -> None:
        super().__init__(connection, stream_id)
        self.hold(BRIDGE_BYTES)
        self._closing = self._write_paused = False
        self._reading = True
        self._chunked = b"content-length" not in headers
        self._response_headers: list[tuple[bytes, bytes]] = []
        self._parser = httptools.HttpResponseParser(self)
        self._http = Connection(server, server.state, slot=self, has_client_slot=True)
        self._http.connection_made(self)
        lines = [
            b"%s %s HTTP/1.1" % (headers[b":method"], headers.get(b":path", b"/")),
            b"host: " + headers.get(b":authority", headers.get(b"host", b"")),
            b"connection: close",
            *([b"transfer-encoding: chunked"] if self._chunked else []),
            *(b"%s: %s" % one for one in headers.items() if one[0][:1] != b":" and one[0] not in _DROPPED_HEADERS),
        ]
        self._http.data_received(b"\r\n".join(lines) + b"\r\n\r\n")

    # -- the exchange

    def on_data(self, data: bytes) -> None:
        if self._chunked:
            data = (b"%x\r\n%s\r\n" % (len(data), data) if data else b"") + (b"0\r\n\r\n" if self.received_all else b"")
        if data and not self._closing:
            self._http.data_received(data)
        if self._reading:
            self.connection.acknowledge(self)

    def on_room(self) -> None:
        if self._write_paused and not self._closing:
            self._write_paused = False
            self._http.resume_writing()

    def on_abort(self) -> None:
        self.close()

    # -- the transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        transport = self.connection.transport
        return default if name == "socket" or transport.is_closing() else transport.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self.connection  # which is charged for the output

    def get_write_buffer_size(self) -> int:
        return self.connection.unsent(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """The HTTP/2 connection has its own limits, and is charged for all output."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or self.finished:
            return
        self._parser.feed_data(data)
        if not (self._write_paused or self.finished or self.connection.has_room(self)):
            self._write_paused = True
            self._http.pause_writing()

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self.connection.acknowledge(self)

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            if self._response_headers:
                self.connection.send(self, None, b"", ())
            elif not self.finished:
                self.connection.reset(self)
            self.connection.loop.call_soon(self._http.connection_lost, None)

    def abort(self) -> None:
        self.connection.reset(self)
        self.close()

    # -- the response parser

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() not in _DROPPED_HEADERS:
            self._response_headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self._response_headers.insert(0, (b":status", b"%d" % self._parser.get_status_code()))
        self.connection.send(self, self._response_headers, b"", None)

    def on_body(self, data: bytes) -> None:
        self.connection.send(self, None, data, None)

    def on_message_complete(self) -> None:
        self.connection.send(self, None, b"", ())
        self.connection.loop.call_soon(self.close)
