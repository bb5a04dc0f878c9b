"""A connection that carries binary messages, independent of its framing, and the WebSocket implementation.

Invariant: messages arrive complete and in order. None is delivered while paused, or after `run` is cancelled.
Invariant: owners send only while `writable`, so at most one message is buffered beyond the transport's limit.
Invariant: a message that is still arriving is progress for both sides. The receiver says so with unsolicited pongs,
           because the sender's pings wait behind the message. A trickle is not progress (see progress).

Read next: plain_channel.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

import aiohttp
from aiohttp import WSCloseCode, WSMsgType

from kvstore.wire.eager_send import hand_over
from kvstore.wire.progress import transfer_seconds_max

if TYPE_CHECKING:
    from aiohttp import web

RECEIPT_SECONDS = 0.25  # between the pongs for an incomplete message
_SOCKET_ERRORS = (aiohttp.ClientError, OSError, RuntimeError)


class ChannelClosed(ConnectionResetError):
    """No more messages arrive. `code` and `reason` are those of the other side's close frame, if it sent one."""

    def __init__(self, text: str, code: int | None = None, reason: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.reason = reason


class TextMessage(ChannelClosed):
    """The other side sent text. The owner can still send, and must close the channel."""


class Channel(ABC):
    def __init__(self) -> None:
        self.writable = True  # also once closed, so that nobody waits forever
        self.on_writable: Callable[[], None] | None = None
        self.heard = True  # set by any input but a trickle; the owner's heartbeat clears it
        self.progress_at = -math.inf  # loop time of the last pong, or of the last part of an incomplete message
        self.receipts = 0  # pongs that were received, or sent for an incomplete message
        self.paused = False
        self._loop = asyncio.get_running_loop()
        self._partial_bytes = 0  # of the incomplete message; subclasses clear it when that is complete
        self._partial_since = 0.0
        self._receipt_at = 0.0
        self._drained = asyncio.Event()

    @abstractmethod
    def send(self, message: bytes) -> bool:
        """Write without waiting. Returns False if the connection has ended."""

    @abstractmethod
    def ping(self) -> None:
        """The response sets `heard`."""

    @abstractmethod
    def _pong(self) -> None: ...

    @abstractmethod
    async def receive(self) -> bytes:
        """The next message, for handshakes. Raises ChannelClosed."""

    @abstractmethod
    async def run(self, on_message: Callable[[bytes], None]) -> NoReturn:
        """Pass every message to `on_message`. Raises ChannelClosed, or what `on_message` raises."""

    def pause(self) -> None:
        self.paused = True

    @abstractmethod
    def resume(self) -> None:
        """Continue delivery, in a later loop iteration."""

    @abstractmethod
    async def close(self, code: int = WSCloseCode.OK, reason: bytes = b"") -> None:
        """Send a close frame and close the connection, which ends `run`. Never raises."""

    @abstractmethod
    def get_extra_info(self, name: str) -> Any:
        """See `asyncio.BaseTransport`."""

    async def wait_writable(self) -> None:
        while not self.writable:
            self._drained.clear()
            await self._drained.wait()

    def _on_partial_input(self, size: int) -> None:
        now = self._loop.time()
        if not self._partial_bytes or self.paused:  # a pause is not the sender's fault
            self._partial_since = self._receipt_at = now
        self._partial_bytes += size
        if now - self._partial_since > transfer_seconds_max(self._partial_bytes):
            return
        self.heard, self.progress_at = True, now
        if now - self._receipt_at >= RECEIPT_SECONDS and self.writable:
            self._receipt_at = now
            self.receipts += 1
            self._pong()

    def _became_writable(self) -> None:
        self.writable = True
        self._drained.set()
        if self.on_writable is not None:  # transports do not expect writes from inside their callbacks
            self._loop.call_soon(self.on_writable)


class _InputTap(asyncio.Protocol):
    """Reports the size of each read from a transport. aiohttp reports only complete messages."""

    def __init__(self, protocol: asyncio.BaseProtocol, on_input: Callable[[int], None]) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol
        self._on_input = on_input

    def data_received(self, data: bytes) -> None:
        self._on_input(len(data))
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_input = lambda size: None  # a transport may keep its protocol, which would form a cycle
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()


class WebSocketChannel(Channel):
    """Notices incomplete messages only if it is given the socket's `transport`."""

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        transport: asyncio.Transport | None = None,
    ) -> None:
        super().__init__()
        self._socket = socket
        self._resumed = asyncio.Event()
        if transport is not None and not transport.is_closing():
            transport.set_protocol(_InputTap(transport.get_protocol(), self._on_partial_input))

    def send(self, message: bytes) -> bool:
        return self._write(self._socket.send_bytes(message))

    def ping(self) -> None:
        self._write(self._socket.ping())

    def _pong(self) -> None:
        self._write(self._socket.pong())

    def _write(self, sending: Coroutine[Any, Any, None]) -> bool:
        try:
            full = hand_over(sending)
        except _SOCKET_ERRORS:
            return False
        if full is not None:
            self.writable = False
            full.add_done_callback(lambda _: self._became_writable())
        return True

    async def receive(self) -> bytes:
        while True:
            try:
                message = await self._socket.receive()
                if message.type is WSMsgType.PING:
                    await self._socket.pong(message.data)
            except _SOCKET_ERRORS as error:
                raise ChannelClosed(f"receiving failed: {error}") from error
            self.heard, self._partial_bytes = True, 0
            if message.type is WSMsgType.BINARY:
                data: bytes = message.data
                return data
            if message.type is WSMsgType.PONG:
                self.receipts += 1
            elif message.type is not WSMsgType.PING:
                raise _ending(message)

    async def run(self, on_message: Callable[[bytes], None]) -> NoReturn:
        while True:
            message = await self.receive()
            if self.paused:
                await self._wait_resumed()
            on_message(message)
            del message  # or an idle connection would keep its last one
            if self.paused:
                await self._wait_resumed()

    async def _wait_resumed(self) -> None:
        while self.paused:
            if self._socket.closed:
                raise ChannelClosed("the connection was closed")
            self._resumed.clear()
            await self._resumed.wait()

    def resume(self) -> None:
        self.paused = False
        self._resumed.set()

    async def close(self, code: int = WSCloseCode.OK, reason: bytes = b"") -> None:
        with suppress(*_SOCKET_ERRORS):
            await self._socket.close(code=code, message=reason)
        self._resumed.set()

    def get_extra_info(self, name: str) -> Any:
        return self._socket.get_extra_info(name)


def as_channel(socket: Channel | aiohttp.ClientWebSocketResponse | web.WebSocketResponse) -> Channel:
    return socket if isinstance(socket, Channel) else WebSocketChannel(socket)


def _ending(message: aiohttp.WSMessage) -> ChannelClosed:
    if message.type is WSMsgType.TEXT:
        return TextMessage("received a text message; expected binary")
    if message.type is WSMsgType.ERROR:  # aiohttp has sent the close code (1002, 1007, 1009)
        return ChannelClosed(f"the connection broke: {message.data}")
    if message.type is WSMsgType.CLOSE:
        return ChannelClosed(f"the connection was closed (code {message.data})", message.data, message.extra or "")
    return ChannelClosed("the connection was closed")
