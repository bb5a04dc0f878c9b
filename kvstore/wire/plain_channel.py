"""A channel with plain framing (see framing), which calls its owner directly from `data_received`.

It takes the transport over after the HTTP upgrade. The HTTP protocol still receives every event except data, so its
connection limits, stall timeout and cleanup keep working.

Invariant: a frame's length is checked before its payload is collected. While nobody takes messages, reading stops
           once UNREAD_BYTES_MAX are buffered.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

import aiohttp
from aiohttp import WSCloseCode

from kvstore.base.limits import KIB
from kvstore.wire.channel import Channel, ChannelClosed, WebSocketChannel
from kvstore.wire.framing import CLOSE, CONTROL_BYTES_MAX, HEAD, HEAD_BYTES, MESSAGE, PING, PONG, accepted, framed

UNREAD_BYTES_MAX = 64 * KIB


class PlainChannel(Channel, asyncio.Protocol):
    """`close` waits up to `linger_seconds` for the other side, because closing with unread input resets the socket."""

    def __init__(self, transport: asyncio.Transport, *, message_bytes_max: int, linger_seconds: float) -> None:
        super().__init__()
        self._transport = transport
        self._message_bytes_max = message_bytes_max
        self._linger_seconds = linger_seconds
        self._unread = bytearray()
        self._needed = HEAD_BYTES  # no frame is complete until `_unread` is this long
        self._reading = True
        self._reader: tuple[Callable[[bytes], None], asyncio.Future[bytes]] | None = None
        self._ending: tuple[str, int | None, str] | None = None  # the arguments of ChannelClosed
        self._lost = asyncio.Event()
        self._http = transport.get_protocol()
        transport.set_protocol(self)

    # -- output

    def send(self, message: bytes) -> bool:
        return self._write(HEAD.pack(MESSAGE, len(message)) + message)

    def ping(self) -> None:
        self._write(framed(PING))

    def _pong(self) -> None:
        self._write(framed(PONG))

    def _write(self, frame: bytes) -> bool:
        if self._ending is not None or self._transport.is_closing():
            return False
        self._transport.write(frame)
        return True

    def pause_writing(self) -> None:
        self._http.pause_writing()
        self.writable = False

    def resume_writing(self) -> None:
        self._http.resume_writing()
        self._became_writable()

    # -- input

    async def receive(self) -> bytes:
        done: asyncio.Future[bytes] = self._loop.create_future()
        return await self._read(done.set_result, done)

    async def run(self, on_message: Callable[[bytes], None]) -> NoReturn:
        await self._read(on_message, self._loop.create_future())
        raise AssertionError("only an exception ends delivery")

    async def _read(self, on_message: Callable[[bytes], None], done: asyncio.Future[bytes]) -> bytes:
        """Deliver messages until `done` is. Cancelling the task cancels `done` immediately."""
        assert self._reader is None
        self._reader = on_message, done
        try:
            self._catch_up()
            return await done
        finally:
            self._reader = None
            del on_message, done  # the traceback would form a cycle with the future that holds its exception

    def resume(self) -> None:
        self.paused = False
        self._loop.call_soon(self._catch_up)

    def data_received(self, data: bytes) -> None:
        if self._ending is not None:
            return
        if self._unread:
            self._unread += data
            self._on_partial_input(len(data))
            self._catch_up()
            return
        self.heard = True
        if (used := self._deliver(data)) < len(data) and self._ending is None:
            self._unread += memoryview(data)[used:]
            self._on_partial_input(len(data) - used)
            self._regulate()

    def _catch_up(self) -> None:
        """Deliver the buffered messages, and then report the end of the connection."""
        if len(self._unread) >= self._needed and self._wanted() and (used := self._deliver(bytes(self._unread))):
            del self._unread[:used]
            self.heard, self._partial_bytes = True, 0
        if self._ending is not None or (self._lost.is_set() and self._waiter() is not None):
            self._end("the connection was closed")
        else:
            self._regulate()

    def _deliver(self, data: bytes) -> int:
        """Handle the complete frames in `data` while they are wanted. Returns the number of bytes used."""
        self._needed = HEAD_BYTES
        if self._reader is None:
            return 0
        on_message, done = self._reader
        used, size = 0, len(data)
        while size - used >= HEAD_BYTES and not self.paused and not done.done():
            kind, length = HEAD.unpack_from(data, used)
            end = used + HEAD_BYTES + length
            if kind != MESSAGE and (kind > CLOSE or length > CONTROL_BYTES_MAX):
                self._reject(WSCloseCode.PROTOCOL_ERROR, "malformed frame")
            elif length > self._message_bytes_max:
                self._reject(WSCloseCode.MESSAGE_TOO_BIG, f"a message exceeds {self._message_bytes_max} bytes")
            elif end > size:
                self._needed = end - used
                break
            elif kind != MESSAGE:
                self._on_control(kind, data[end - length : end])
            else:
                try:
                    on_message(data[end - length : end])
                except Exception as error:
                    if done.done():
                        raise
                    done.set_exception(error)
            used = end
        return used

    def _on_control(self, kind: int, payload: bytes) -> None:
        if kind == PING and self.writable:  # otherwise the buffered output serves as the response
            self._write(framed(PONG, payload))
        elif kind == PONG:
            self.progress_at = self._loop.time()
            self.receipts += 1
        elif kind == CLOSE:
            code = int.from_bytes(payload[:2])
            self._end(f"the connection was closed (code {code})", code, payload[2:].decode(errors="replace"))
            self._close_transport()

    def _waiter(self) -> asyncio.Future[bytes] | None:
        return None if self._reader is None or self._reader[1].done() else self._reader[1]

    def _wanted(self) -> bool:
        return not self.paused and self._waiter() is not None

    def _regulate(self) -> None:
        reading = len(self._unread) < UNREAD_BYTES_MAX or self._wanted()
        # The owner may resume the transport itself, so every call repeats a pause.
        if not (reading and self._reading) and not self._transport.is_closing():
            self._reading = reading
            if reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    # -- closing

    async def close(self, code: int = WSCloseCode.OK, reason: bytes = b"") -> None:
        self._send_close(code, reason)
        self._end("the connection was closed")
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._linger_seconds):
                    await self._lost.wait()
        finally:
            self._close_transport()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost.set()
        self._http.connection_lost(exc)
        self._catch_up()
        self._became_writable()

    def _reject(self, code: int, reason: str) -> None:
        self._send_close(code, reason.encode())
        self._end(f"the connection broke: {reason}")

    def _send_close(self, code: int, reason: bytes) -> None:
        self._write(framed(CLOSE, (code.to_bytes(2) + reason)[:CONTROL_BYTES_MAX]))

    def _end(self, text: str, code: int | None = None, reason: str = "") -> None:
        """Discard all further input and output. The first cause is the one reported."""
        self._ending = self._ending or (text, code, reason)
        self._unread.clear()
        self._regulate()
        if (waiter := self._waiter()) is not None:
            waiter.set_exception(ChannelClosed(*self._ending))

    def _close_transport(self) -> None:
        if not self._lost.is_set() and not self._transport.is_closing():
            self._transport.close()

    def get_extra_info(self, name: str) -> Any:
        return self._transport.get_extra_info(name)


def dialed_channel(
    socket: aiohttp.ClientWebSocketResponse,
    response: aiohttp.ClientResponse,
    *,
    message_bytes_max: int,
    linger_seconds: float,
) -> Channel:
    """The channel that the handshake's `response` selects. The caller keeps `response`, and closes it afterwards."""
    transport = response.connection.transport if response.connection else None
    if not accepted(response.headers):
        return WebSocketChannel(socket, transport)
    if transport is None or transport.is_closing():
        response.close()
        raise ChannelClosed("the connection was closed")
    return PlainChannel(transport, message_bytes_max=message_bytes_max, linger_seconds=linger_seconds)
