"""Minimal gRPC clients for etcd's Put and Watch.

Events are counted, not decoded: protobuf decoding in Python would make the client etcd's bottleneck.
Source: etcd's rpc.proto (WatchRequest, WatchResponse) and kv.proto (Event, KeyValue).
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Callable, Sequence

from benchmarks.compare.etcd_wire import (
    AUTHORITY,
    CONTENT_TYPE,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    TE,
    EtcdWire,
    control_reply,
    field,
    frame,
    grpc_message,
    handshake,
    headers_to_index,
)
from benchmarks.compare.wire import WireError
from benchmarks.compare.workloads import key_of
from kvstore.cli.benchmark.workloads import Kind

WATCH = b"/etcdserverpb.Watch/Watch"
EVENT_MARK = field(1, key_of(0))[:8]  # the start of KeyValue.key: once in each event, and in no benchmark value
CREATED = b"\x18\x01"  # WatchResponse.created, the last field unless the watch was also cancelled
CREATE_BATCH = 100  # unconfirmed requests; they fit in one frame and in the server's flow control window
READ_BYTES = 1 << 20
_FRAME = struct.Struct(">IB4x")  # length and type, flags
_MESSAGE = struct.Struct(">xI")


class WatchDecoder:
    """Counts the responses of one Watch stream. It never extends the receive window, which is 2 GiB."""

    def __init__(self) -> None:
        self.created = 0
        self._frames = b""  # incomplete input
        self._messages = b""

    def feed(self, data: bytes) -> tuple[int, bytes]:
        """Return the number of new events and the bytes to send back. Raises WireError."""
        buffer, at, reply = self._frames + data, 0, b""
        payloads = [self._messages]
        while (start := at + 9) <= len(buffer):
            head, flags = _FRAME.unpack_from(buffer, at)
            kind, end = head & 0xFF, start + (head >> 8)
            if end > len(buffer):
                break
            if kind == DATA:
                payloads.append(buffer[start:end])
            elif kind != HEADERS:
                reply += control_reply(kind, flags, buffer[start:end])
            elif flags & END_STREAM:
                raise WireError("etcd ended the watch stream")
            at = end
        self._frames = buffer[at:]
        return self._count(b"".join(payloads)), reply

    def _count(self, buffer: bytes) -> int:
        at = events = 0
        while (start := at + 5) <= len(buffer):
            end = start + _MESSAGE.unpack_from(buffer, at)[0]
            if end > len(buffer):
                break
            if count := buffer.count(EVENT_MARK, start, end):
                events += count
            elif buffer.endswith(CREATED, start, end):
                self.created += 1
            else:
                raise WireError(f"unexpected watch response: {buffer[start:end][:200]!r}")
            at = end
        self._messages = buffer[at:]
        return events


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.write = writer.write
        self.close = writer.close

    @classmethod
    async def open(cls, address: tuple[str, int]) -> Connection:
        return cls(*await asyncio.open_connection(*address, limit=READ_BYTES))

    async def read(self) -> bytes:
        if data := await self._reader.read(READ_BYTES):
            return data
        raise WireError("etcd closed the connection")


class Watcher:
    """Many watches on one stream, as in etcd's own client."""

    def __init__(self, connection: Connection, on_events: Callable[[int], None]) -> None:
        self._connection = connection
        self._on_events = on_events
        self._decoder = WatchDecoder()

    async def open(self, ranges: Sequence[tuple[bytes, bytes]]) -> None:
        """Return once every watch is active. An empty end selects a single key."""
        headers = headers_to_index(WATCH, AUTHORITY, CONTENT_TYPE, TE)
        self._connection.write(handshake() + frame(HEADERS, END_HEADERS, 1, headers))
        for first in range(0, len(ranges), CREATE_BATCH):
            batch = ranges[first : first + CREATE_BATCH]
            requests = (field(1, field(1, key) + (field(2, end) if end else b"")) for key, end in batch)
            self._connection.write(frame(DATA, 0, 1, b"".join(map(grpc_message, requests))))
            while self._decoder.created < first + len(batch):
                await self._receive()

    async def run(self) -> None:
        while True:
            await self._receive()

    async def _receive(self) -> None:
        events, reply = self._decoder.feed(await self._connection.read())
        self._connection.write(reply)
        if events:
            self._on_events(events)


class Writer:
    """Pipelines puts. Like kvstore's client, it sends those of one loop iteration in one write."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._wire = EtcdWire()
        self._tickets = itertools.count()
        self._pending: dict[int, asyncio.Future[None]] = {}
        self._unsent: list[bytes] = []

    async def open(self) -> None:
        self._connection.write(self._wire.opening())
        while not self._wire.ready:
            await self._receive()

    async def run(self) -> None:
        while True:
            await self._receive()

    def put(self, key: bytes) -> asyncio.Future[None]:
        if not self._unsent:
            self._loop.call_soon(self._flush)
        ticket = next(self._tickets)
        self._unsent.append(self._wire.request(ticket, Kind.UPDATE, key, 0))
        future = self._pending[ticket] = self._loop.create_future()
        return future

    def _flush(self) -> None:
        self._connection.write(b"".join(self._unsent))
        self._unsent.clear()

    async def _receive(self) -> None:
        done: list[int] = []
        self._connection.write(self._wire.feed(await self._connection.read(), done))
        if self._wire.refused:
            raise WireError("etcd refused a put")
        for ticket in done:
            if not (future := self._pending.pop(ticket)).done():
                future.set_result(None)
