"""A minimal gRPC client for etcd's Lock service, with one call at a time."""

from __future__ import annotations

import itertools

from benchmarks.compare import etcd_wire as wire
from benchmarks.compare.wire import WireError
from benchmarks.watch.etcd_client import Connection


class EtcdLock:
    def __init__(self, connection: Connection, name: bytes, lease: int) -> None:
        self._connection = connection
        self._name = name
        self._lease = b"\x10" + wire.varint(lease)  # field 2 of both LeaseGrantRequest and LockRequest
        self._key = b"%b/%x" % (name, lease)
        self._streams = itertools.count(1, 2)
        self._buffer = b""
        connection.write(wire.handshake())

    async def grant(self, seconds: int) -> None:
        await self._call(b"/etcdserverpb.Lease/LeaseGrant", b"\x08" + wire.varint(seconds) + self._lease)

    async def __aenter__(self) -> None:
        response = await self._call(b"/v3lockpb.Lock/Lock", wire.field(1, self._name) + self._lease)
        if not response.endswith(wire.field(2, self._key)):
            raise WireError(f"unexpected lock response: {response!r}")

    async def __aexit__(self, *_: object) -> None:
        await self._call(b"/v3lockpb.Lock/Unlock", wire.field(1, self._key))

    async def _call(self, path: bytes, request: bytes) -> bytes:
        stream, response = next(self._streams), b""
        headers = wire.headers_to_index(path, wire.AUTHORITY, wire.CONTENT_TYPE, wire.TE)
        self._connection.write(
            wire.frame(wire.HEADERS, wire.END_HEADERS, stream, headers)
            + wire.frame(wire.DATA, wire.END_STREAM, stream, wire.grpc_message(request))
        )
        while True:
            head = await self._read(9)
            kind, flags, payload = head[3], head[4], await self._read(int.from_bytes(head[:3]))
            if kind == wire.DATA:
                response += payload
            elif kind != wire.HEADERS:
                self._connection.write(wire.control_reply(kind, flags, payload))
            elif flags & wire.END_STREAM:
                if not response:  # a gRPC error has only trailers
                    raise WireError(f"etcd refused {path.decode()}")
                return response

    async def _read(self, size: int) -> bytes:
        while len(self._buffer) < size:
            self._buffer += await self._connection.read()
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return data
