"""The messages of a snapshot connection, after the handshake.

    sender                                    receiver
      Begin(header)                     ->
                                        <-    Resume(at, window), or Refused
      Chunk(number, crc, data) ...      ->
                                        <-    Taken(next) ...          after each consumed chunk
      End(count)                        ->
                                        <-    Installed, or Refused

Messages are tagged MessagePack arrays. Large ones are sent in parts (see frames).

Invariant: `read_*` return a message or raise StreamBroken, for any input.
"""

import zlib
from typing import Annotated

import aiohttp
import msgspec
from aiohttp import WSMsgType

from kvstore.base.limits import MIB
from kvstore.server.transport.frames import Assembler, FrameError, cut
from kvstore.server.transport.hello import WebSocket, fault_of

HEADER_BYTES_MAX = 32 * MIB  # a shard image; after a merge, its prepared transactions can take 16 MiB
MESSAGE_BYTES_MAX = 64 * MIB
"""A chunk holds whole records, and one client's stored results are one record.

That is at most about 20 MiB, or twice as much shortly after a merge.
"""
_REASON_CHARS_MAX = 500

_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class StreamBroken(ConnectionError):
    """A disconnect or protocol error. The stream can resume on a new connection."""


class Begin(msgspec.Struct, array_like=True, tag=1, gc=False):
    header: Annotated[bytes, msgspec.Meta(max_length=HEADER_BYTES_MAX)]


class Chunk(msgspec.Struct, array_like=True, tag=2, gc=False):
    number: _Number
    crc: int  # crc32 of data
    data: bytes


class End(msgspec.Struct, array_like=True, tag=3, gc=False):
    count: _Number  # total number of chunks


class Resume(msgspec.Struct, array_like=True, tag=1, gc=False):
    at: _Number
    window: Annotated[int, msgspec.Meta(ge=1, le=64)]  # limit on unacknowledged chunks


class Taken(msgspec.Struct, array_like=True, tag=2, gc=False):
    next: _Number  # all earlier chunks were consumed


class Installed(msgspec.Struct, array_like=True, tag=3, gc=False):
    pass


class Refused(msgspec.Struct, array_like=True, tag=4, gc=False):
    reason: str


FromSender = Begin | Chunk | End
FromReceiver = Resume | Taken | Installed | Refused

_encode = msgspec.msgpack.Encoder().encode
_from_sender = msgspec.msgpack.Decoder(FromSender)
_from_receiver = msgspec.msgpack.Decoder(FromReceiver)


def chunk(number: int, data: bytes) -> Chunk:
    return Chunk(number, zlib.crc32(data), data)


def refused(reason: str) -> Refused:
    return Refused(reason[:_REASON_CHARS_MAX])


class SnapshotSocket:
    """One end of a snapshot's connection."""

    def __init__(self, websocket: WebSocket) -> None:
        self._websocket = websocket
        self._assembler = Assembler(MESSAGE_BYTES_MAX)

    async def send(self, message: FromSender | FromReceiver) -> None:
        """Raises StreamBroken."""
        try:
            for part in cut(_encode(message)):
                await self._websocket.send_bytes(part)
        except (ConnectionError, aiohttp.ClientError) as error:
            raise StreamBroken(f"the connection broke: {error}") from error

    async def read_from_sender(self) -> FromSender:
        data = await self._read()
        try:
            message: FromSender = _from_sender.decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise StreamBroken(f"malformed snapshot message: {error}") from None
        if type(message) is Chunk and zlib.crc32(message.data) != message.crc:
            raise StreamBroken(f"chunk {message.number} is damaged")
        return message

    async def read_from_receiver(self) -> FromReceiver:
        data = await self._read()
        try:
            message: FromReceiver = _from_receiver.decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise StreamBroken(f"malformed snapshot message: {error}") from None
        return message

    async def _read(self) -> bytes:
        while True:
            message = await self._websocket.receive()
            if message.type is not WSMsgType.BINARY:
                raise StreamBroken(str(fault_of(message) or "the peer closed the connection"))
            try:
                whole = self._assembler.feed(message.data)
            except FrameError as error:
                raise StreamBroken(str(error)) from None
            if whole is not None:
                return whole
