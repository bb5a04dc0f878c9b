"""HTTP over simulated streams: aiohttp's server, and clients with and without keep-alive.

Invariant: writes arrive in order and intact, or not at all. A reset closes both ends and leaves the outcome of a
    pending request unknown.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextvars import Context
from typing import Any, cast

import httptools
from aiohttp import web

from jepsen.sim.network import CLIENTS, CONTEXT_OF_NOBODY, Host, Network, Stream
from kvstore.base.errors import Unavailable

CLIENT_ADDRESS = ("10.1.0.1", 50_000)


class Served(asyncio.Transport):
    """The server's end of a connection, as its protocol sees it."""

    def __init__(self, stream: Stream, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._stream = stream
        self._protocol = protocol
        self._closing = False
        self._paused = False
        self._waiting: list[bytes] = []  # data received while reading is paused
        stream.on_message_at_server = self._on_bytes
        stream.on_end_at_server = self.abort
        protocol.connection_made(self)

    def _on_bytes(self, data: bytes) -> None:
        if self._paused:
            self._waiting.append(data)
        elif not self._closing:
            self._protocol.data_received(data)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if not self._closing:
            self._stream.send_down(bytes(data))

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._stream.end_by_server()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._closing

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        waiting, self._waiting = self._waiting, []
        for data in waiting:
            self._on_bytes(data)

    def is_reading(self) -> bool:
        return not self._paused

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return CLIENT_ADDRESS if name == "peername" else default

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)


def accept(runner: web.AppRunner, stream: Stream) -> None:
    """Serve an incoming stream with the runner's application."""
    server = runner.server
    assert server is not None
    Served(stream, server())


class _Dialled(asyncio.Transport):
    """The client's end of a connection, as its protocol sees it."""

    def __init__(self, stream: Stream, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._stream = stream
        stream.on_message_at_client = protocol.data_received
        stream.on_end_at_client = lambda: protocol.connection_lost(None)
        protocol.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self._stream.send_up(bytes(data))

    def abort(self) -> None:
        self._stream.end_by_client()


Accept = Callable[[Stream], Any]


async def connect(
    network: Network, address: str, port: Callable[[Host], Accept | None], protocol: asyncio.Protocol
) -> None:
    """Connect a client to the listener that `port` selects. Raises ConnectionRefusedError."""
    try:
        host = await network.reach(CLIENTS, address)
    except Unavailable as error:
        raise ConnectionRefusedError(error.message) from None
    if (listener := port(host)) is None:
        raise ConnectionRefusedError(f"{address} refuses connections")
    stream = Stream(network, host)
    host.process.run(listener, stream)
    _Dialled(stream, protocol)


class _KeptConnection(asyncio.Protocol):
    """One request at a time."""

    def __init__(self) -> None:
        self.reusable = True
        self._changed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.reusable = False
        self._changed.set()

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode().lower()] = value.decode("latin-1")

    def on_body(self, data: bytes) -> None:
        self._body.append(data)

    def on_message_complete(self) -> None:
        self.reusable &= self._parser.should_keep_alive()
        self._complete = True
        self._changed.set()

    async def exchange(self, request: bytes) -> tuple[int, dict[str, str], bytes]:
        self._parser = httptools.HttpResponseParser(self)
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._complete = False
        self._changed.clear()
        self.transport.write(request)
        await self._changed.wait()
        if not self._complete:
            raise ConnectionResetError("the connection closed before the response was complete")
        return self._parser.get_status_code(), self._headers, b"".join(self._body)


class KeepAliveClient:
    """Reuses its connections, without which no request takes the server's fast path."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._idle: dict[str, list[_KeptConnection]] = {}  # by address

    async def exchange(
        self, address: str, method: str, path: str, body: bytes, *, headers: Mapping[str, str], seconds: float
    ) -> tuple[int, dict[str, str], bytes]:
        """As the function `exchange`."""
        idle = self._idle[address] = [one for one in self._idle.get(address, ()) if one.reusable]
        async with asyncio.timeout(seconds):
            if idle:
                connection = idle.pop()
            else:
                await connect(self._network, address, lambda host: host.accept_http, connection := _KeptConnection())
            try:
                response = await connection.exchange(_head(address, method, path, body, headers) + body)
            except BaseException:
                connection.transport.abort()
                raise
        self._idle[address].append(connection)
        return response


class _Asked:
    """The client's end."""

    def __init__(self, stream: Stream) -> None:
        self.data = bytearray()
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        stream.on_message_at_client = self.data.extend
        stream.on_end_at_client = self._on_end

    def _on_end(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


async def exchange(
    network: Network,
    address: str,
    method: str,
    path: str,
    body: bytes = b"",
    *,
    headers: Mapping[str, str],
    seconds: float,
    source: str = CLIENTS,
    context: Context = CONTEXT_OF_NOBODY,
) -> tuple[int, dict[str, str], bytes]:
    """Return (status, lower-case headers, body). Raises ConnectionError, TimeoutError.

    `source` is the calling link endpoint and `context` the context of its process.
    """
    async with asyncio.timeout(seconds):
        try:
            host = await network.reach(source, address)
        except Unavailable as error:
            raise ConnectionRefusedError(error.message) from None
        if host.accept_http is None:
            raise ConnectionRefusedError(f"{address} refuses connections")
        stream = Stream(network, host, source=source, context=context)
        asked = _Asked(stream)
        try:
            host.process.run(host.accept_http, stream)
            stream.send_up(_head(address, method, path, body, {"Connection": "close", **headers}) + body)
            await asked.ended
        finally:
            stream.end_by_client()
    return _parse(bytes(asked.data))


async def request(*arguments: Any, **options: Any) -> tuple[int, bytes]:
    """Like `exchange`, but return only (status, body)."""
    status, _, body = await exchange(*arguments, **options)
    return status, body


def _head(address: str, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", f"Host: {address}", f"Content-Length: {len(body)}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode()


def _parse(data: bytes) -> tuple[int, dict[str, str], bytes]:
    """Raises ConnectionResetError if the response is incomplete."""
    head, blank, body = data.partition(b"\r\n\r\n")
    if not blank:
        raise ConnectionResetError("the connection closed before the response")
    status, *lines = head.decode("latin-1").split("\r\n")
    headers = dict(line.lower().split(": ", 1) for line in lines)
    if len(body) < int(headers.get("content-length", "0")):
        raise ConnectionResetError("the connection closed during the response")
    return int(status.split(" ")[1]), headers, body
