"""A minimal gRPC client that makes one call at a time, so that its own cost is negligible.

It ignores flow control: a request must fit in one frame, and all responses together in 2 GiB.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

from benchmarks.compare import etcd_wire as wire
from benchmarks.compare.wire import WireError
from kvstore.api.etcd.rpc import Message

PREFIX_BYTES = 5  # of a gRPC message


class UnaryClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._write = writer.write
        self._streams = itertools.count(1, 2)

    async def call(self, path: bytes, request: Message) -> bytes:
        """The serialized response. Raises WireError if the call fails."""
        stream = next(self._streams)
        headers = wire.headers_to_index(path, wire.AUTHORITY, wire.CONTENT_TYPE, wire.TE)
        self._write(
            wire.frame(wire.HEADERS, wire.END_HEADERS, stream, headers)
            + wire.frame(wire.DATA, wire.END_STREAM, stream, wire.grpc_message(request.SerializeToString()))
        )
        parts = []
        while True:
            head = await self._reader.readexactly(9)
            kind, flags, payload = head[3], head[4], await self._reader.readexactly(int.from_bytes(head[:3]))
            if kind == wire.DATA:
                parts.append(payload)
            elif kind != wire.HEADERS:
                self._write(wire.control_reply(kind, flags, payload))
            elif flags & wire.END_STREAM:
                if not parts:
                    raise WireError(f"{path.decode()} failed")
                return b"".join(parts)[PREFIX_BYTES:]


@asynccontextmanager
async def connect(address: str) -> AsyncIterator[UnaryClient]:
    host, port = address.rsplit(":", 1)
    reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 20)
    with closing(writer):
        writer.write(wire.handshake())
        yield UnaryClient(reader, writer)
