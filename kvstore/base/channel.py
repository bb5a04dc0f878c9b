"""A connection that carries binary messages, independent of its framing, and the WebSocket implementation.

Invariant: messages arrive complete and in order. None is delivered while paused, or after `run` is cancelled.
Invariant: owners send only while `writable`, so at most one message is buffered beyond the transport's limit.

Read next: plain_channel.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

import aiohttp
from aiohttp import WSCloseCode, WSMsgType

from kvstore.base.at_once import hand_over

if TYPE_CHECKING:
    from aiohttp import web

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
        self.heard = True  # set by any input; the owner's heartbeat clears it
        self.paused = False
        self._drained = asyncio.Event()

    @abstractmethod
    def send(self, message: bytes) -> bool:
        """Write without waiting. Returns False if the connection has ended."""

    @abstractmethod
    def ping(self) -> None:
        """The response sets `heard`."""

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

    def _became_writable(self) -> None:
        self.writable = True
        self._drained.set()
        if self.on_writable is not None:  # transports do not expect writes from inside their callbacks
            asyncio.get_running_loop().call_soon(self.on_writable)


class WebSocketChannel(Channel):
    def __init__(self, socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse) -> None:
        super().__init__()
        self._socket = socket
        self._resumed = asyncio.Event()

    def send(self, message: bytes) -> bool:
        return self._write(self._socket.send_bytes(message))

    def ping(self) -> None:
        self._write(self._socket.ping())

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
            self.heard = True
            if message.type is WSMsgType.BINARY:
                data: bytes = message.data
                return data
            if message.type not in (WSMsgType.PING, WSMsgType.PONG):
                raise _ending(message)

    async def run(self, on_message: Callable[[bytes], None]) -> NoReturn:
        while True:
            message = await self.receive()
            if self.paused:
                await self._wait_resumed()
            on_message(message)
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
