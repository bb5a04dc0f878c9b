"""Runs RPCs on HTTP/2 streams. A unary call needs no timer, and no task if it is direct or returns a future.

Invariant: a handler is cancelled when its stream closes or its deadline passes.
Invariant: a streaming call returns flow-control credit only while its handler waits for a message.
Invariant: a connection decodes one costly request at a time, in slices, and is charged for what it becomes.
Invariant: a read whose response finds no memory waits for it, and is repeated. A connection does so for a few bulk
           responses at a time, and only while its client takes the earlier ones.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from math import inf
from time import perf_counter
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.base.errors import KVError, StorageFault
from kvstore.base.limits import KIB
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.endpoint import Endpoint
from kvstore.server.api.etcd.read_again import WAIT_SECONDS_MAX, only_reads
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.api.etcd.transport.http2 import STREAM_BYTES, Exchange, Headers, Http2Connection
from kvstore.server.api.etcd.write_order import WatchArrivals, WriteOrder
from kvstore.server.api.http.connection_slots import OVER_SHARE
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import BULK_RESPONSE_BYTES, UNMETERED_BYTES, response_lane
from kvstore.server.resources.waiting_reads import NoRoom

logger = logging.getLogger(__name__)

MESSAGES_PER_TURN = 64
RENEWALS_PER_TURN = 512  # of a keep-alive stream, whose messages are cheap and must not fall behind other work
_RENEWAL_BYTES = 32
_COVERED_BYTES = 1 * KIB  # of a request, by the charge for its stream
_LARGE_BYTES = 32 * KIB  # half of the initial flow-control window
_UNKNOWN = None, "unknown"
_NO_CALL: tuple[None, Any] = None, None
_DEADLINE = errors.EtcdError(Status.DEADLINE_EXCEEDED, "context deadline exceeded")
_TRUNCATED = errors.EtcdError(Status.INTERNAL, "grpc: the request ended before a complete message")
_NOT_UNARY = errors.EtcdError(Status.INTERNAL, "grpc: this method takes exactly one message")
_UNREAD = errors.EtcdError(Status.UNAVAILABLE, "kvstore: response dropped: clients have too much unread data")


def refuse(connection: Http2Connection, stream_id: int, error: RpcError) -> Exchange:
    exchange = Exchange(connection, stream_id)
    connection.send(exchange, wire.RESPONSE_HEADERS, b"", wire.error_trailers(error))
    return exchange


class GrpcServer:
    def __init__(self, endpoint: Endpoint, metrics: Metrics, fatal: Callable[[BaseException], None]) -> None:
        self.metrics = metrics
        self.running: set[asyncio.Future[Any]] = set()
        self._methods = {path.encode(): (method, path.rpartition("/")[2]) for path, method in endpoint.methods.items()}
        self.orders: WeakKeyDictionary[Http2Connection, WriteOrder] = WeakKeyDictionary()  # of those with watches
        self._endpoint = endpoint
        self._fatal = fatal

    def accept(self, connection: Http2Connection, stream_id: int, headers: dict[bytes, bytes]) -> Exchange:
        path = headers.get(b":path", b"")
        method, name = self._methods.get(path, _UNKNOWN)
        call = None
        try:
            if method is None or headers[b":method"] != b"POST":
                raise RpcError(Status.UNIMPLEMENTED, f"unknown method {path[:200].decode('latin-1')!a}")
            timeout = headers.get(b"grpc-timeout")
            seconds = None if timeout is None else wire.timeout_seconds(timeout)
            if seconds == 0:
                raise _DEADLINE()
            token = headers.get(b"token") or headers.get(b"authorization", b"")
            require_leader = headers.get(b"hasleader") == b"true"
            known, last = connection.calls.get(path, _NO_CALL)
            if known == token and last.require_leader is require_leader and self._endpoint.repeat(last):
                call = last
            else:
                text = token.decode(errors="replace")
                call = self._endpoint.call(method, text, connection.transport, require_leader=require_leader)
                if not method.public and not connection.claim_share(call.keyspace):
                    raise RpcError(Status.UNAVAILABLE, f"kvstore: {OVER_SHARE}")  # clients then try another node
                order = None if method.request is pb.RangeRequest or method.streaming else self.orders.get(connection)
                if order is not None and order.waiting:
                    call.on_write, method = order.observe_call(), replace(method, direct=None)
                elif method.direct is not None:
                    connection.calls[path] = token, call
            if (connection.is_full() and not connection.lets_pass()) or connection.has_too_many_streams():
                raise errors.shed(call)
        except Exception as error:
            refusal = self.translate(error)
            self.metrics.count_etcd(name, refusal.status.name, None)
            if call is not None:
                call.counts.finish(refusal.status.name, None)
            return refuse(connection, stream_id, refusal)
        rpc = (_Unary if method.streaming is None else _Streaming)(connection, stream_id)
        rpc.server, rpc.method, rpc.name, rpc.call = self, method, name, call
        connection.latest_call = call
        if b"grpc-encoding" in headers:
            rpc.encoding = headers[b"grpc-encoding"][:32]
        if seconds is not None:
            connection.set_deadline(rpc, connection.loop.time() + seconds)
        if type(rpc) is _Streaming:
            rpc.start()
        return rpc

    def translate(self, error: BaseException) -> RpcError:
        if isinstance(error, RpcError | KVError):
            return errors.rpc_error(error)
        logger.error("an etcd request failed", exc_info=error)
        if isinstance(error, AssertionError | StorageFault):
            self._fatal(error)
        return RpcError(Status.INTERNAL, "kvstore: internal error; see the node's log")

    async def close(self) -> None:
        for work in self.running:
            work.cancel()
        await asyncio.gather(*self.running, return_exceptions=True)


class _Rpc(Exchange):
    """Implements rpc.Receiver."""

    server: GrpcServer
    method: Method
    name: str
    call: Call
    encoding = b"identity"
    _headers: Headers | None = wire.RESPONSE_HEADERS  # until they are sent
    _work: asyncio.Future[Any] | None = None
    _started: float | None = None
    _room: asyncio.Event  # once it may wait in `drain`

    def _run(self, work: Awaitable[Any]) -> None:
        self._work = future = work if type(work) is asyncio.Future else asyncio.ensure_future(work)
        if type(future) is not asyncio.Future:
            self.server.running.add(future)
        future.add_done_callback(self._on_done)

    def _on_done(self, work: asyncio.Future[Any]) -> None:
        self._work = None
        self.server.running.discard(work)
        if work.cancelled():
            self._fail(errors.TIMED_OUT())  # the outcome is unknown
        elif (error := work.exception()) is not None:
            self.set_exception(error)
        elif not self.finished:
            self.set_result(work.result())

    def done(self) -> bool:
        return self.finished

    def set_result(self, result: Message) -> None:
        if type(result) is Composed:
            self._send_pieces(wire.encode_pieces(result.pieces()))
        elif (size := len(data := b"" if result is None else wire.encode(result))) > STREAM_BYTES:
            self._send_pieces([data])
        else:
            self.call.counts.sent_bytes += size
            self.connection.send(self, self._headers, data, wire.OK_TRAILERS)
            self._conclude("OK")

    def set_exception(self, error: BaseException) -> None:
        if isinstance(error, NoRoom):
            self.connection.reads.pool.shed += 1
            self.call.shed()
        self._fail(self.server.translate(error))
        error.__traceback__ = None  # its frames hold the request, and may be in a reference cycle

    def _send_pieces(self, pieces: list[bytes]) -> None:
        size = sum(map(len, pieces))
        if size > STREAM_BYTES and not self.connection.takes_result(size):
            self._fail(_UNREAD())
        else:
            self._respond(pieces, size)

    def _respond(self, pieces: list[bytes], size: int) -> None:
        self.call.counts.sent_bytes += size
        for piece in pieces[:-1]:
            self.connection.send(self, self._headers, piece, None)
            self._headers = None
        self.connection.send(self, self._headers, pieces[-1], wire.OK_TRAILERS)
        self._conclude("OK")

    async def _decode_in_slices(self, frame: bytes) -> tuple[Message, int]:
        async with self.connection.decoding:
            slices = self.call.slices()
            await slices.next()
            bytes_max = self.call.limits.message_bytes
            reserved = bytes_max if frame[0] else len(frame)
            self.hold(reserved)
            try:
                return await slices.run(wire.decode(self.method.request, frame, self.encoding, bytes_max))
            finally:
                self.hold(-reserved)

    def _charge(self, size: int) -> None:
        """Hold the memory of a decoded request. Raises RpcError."""
        self.hold(size)
        if size > STREAM_BYTES and self.connection.is_full(size) and not self.connection.lets_pass(size):
            self.hold(-size)
            raise errors.shed(self.call)

    def _fail(self, error: RpcError) -> None:
        if not self.finished:
            self.connection.send(self, self._headers, b"", wire.error_trailers(error))
            self._conclude(error.status.name)

    def _conclude(self, code: str) -> None:
        seconds = self._started and perf_counter() - self._started
        self.server.metrics.count_etcd(self.name, code, seconds)
        self.call.counts.finish(code, seconds)
        if self._work is not None:
            self._work.cancel()

    def on_deadline(self) -> None:
        self._fail(_DEADLINE())

    def on_abort(self) -> None:
        self._conclude(Status.CANCELLED.name)

    def on_room(self) -> None:
        self._room.set()

    def has_room(self) -> bool:
        return self.connection.has_room(self)

    async def drain(self) -> None:
        while not self.has_room():
            self._room.clear()
            await self._room.wait()


class _Unary(_Rpc):
    incomplete = True
    _buffer: bytearray | None = None
    _read: Message = None  # the request, if it may be repeated

    def on_data(self, data: bytes) -> None:
        self.call.counts.received_bytes += len(data)
        try:
            method = self.method
            if self._buffer is None and self.received_all and method.direct is not None and self._direct(data):
                return
            bytes_max = self.call.limits.message_bytes
            if self._buffer is None and self.received_all and wire.frame_size(data, bytes_max) == len(data):
                frame = data
            elif not (frame := self._collect(data)) or (method.direct is not None and self._direct(frame)):
                return
            self.incomplete, self._started = False, perf_counter()
            if (decoded := wire.decode_cheap(method.request, frame, self.encoding, bytes_max)) is None:
                self._charge(len(frame))
                self._run(self._handle_costly(frame))
            else:
                self._run(self._handle(*decoded))
        except Exception as error:
            self._fail(self.server.translate(error))

    def _direct(self, frame: bytes) -> bool:
        """Return whether the method's direct handler has taken the request."""
        method = self.method
        assert method.direct is not None
        self.incomplete, self._started = False, perf_counter()
        if (request := wire.decode_small(method.request, frame)) is None:
            return False
        if (size := len(frame) - wire.PREFIX_BYTES) > _COVERED_BYTES:
            self._charge(size)
        if method.request is pb.RangeRequest:
            self._read = request
        return method.direct(self.call, request, size, self)

    def _handle(self, request: Message, size: int) -> Awaitable[Message]:
        if size > _COVERED_BYTES:
            self._charge(size)
        assert self.method.unary is not None
        if only_reads(request):
            self._read = request
        return self.method.unary(self.call, request)

    def set_exception(self, error: BaseException) -> None:
        if isinstance(error, NoRoom) and self._read is not None and not self.finished:
            error.__traceback__ = None  # its frames hold a part of the result
            self._run(self._read_again(error.size))
        else:
            super().set_exception(error)

    def _send_pieces(self, pieces: list[bytes]) -> None:
        connection = self.connection
        if self._read is None or (size := sum(map(len, pieces))) <= STREAM_BYTES:
            super()._send_pieces(pieces)
        elif (
            (size <= BULK_RESPONSE_BYTES or not connection.has_backlog())
            and (size <= UNMETERED_BYTES or connection.reads.has_room(self.call.keyspace, size, response_lane(size)))
            and (not connection.is_full(size) or connection.lets_pass(size))
        ):
            self._respond(pieces, size)
        else:
            self._run(self._read_again(size))

    async def _read_again(self, size: int) -> None:
        call, connection = self.call, self.connection

        async def attempt() -> None:
            assert self.method.unary is not None
            result = await self.method.unary(call, self._read)
            pieces = wire.encode_pieces(result.pieces()) if type(result) is Composed else [wire.encode(result)]
            connection.reads.require(call.keyspace, size := sum(map(len, pieces)), response_lane(size))
            self._respond(pieces, size)

        self._room = asyncio.Event()
        seconds = WAIT_SECONDS_MAX if self.deadline == inf else None
        async with connection.reading_again if size > BULK_RESPONSE_BYTES else nullcontext():
            await self.drain()
            await connection.reads.again(call.keyspace, size, seconds, attempt)

    async def _handle_costly(self, frame: bytes) -> Message:
        return await self._handle(*await self._decode_in_slices(frame))

    def _collect(self, data: bytes) -> bytes:
        """Returns the frame once the request has ended."""
        self._buffer = buffer = self._buffer or bytearray()
        buffer += data
        self.hold(len(data))
        size = wire.frame_size(buffer, self.call.limits.message_bytes)
        if len(buffer) > size:
            raise _NOT_UNARY()
        if not self.received_all:
            if self.connection.is_full(size) and not self.connection.lets_pass(size):
                raise errors.shed(self.call)
            if len(buffer) > _LARGE_BYTES:
                self.connection.request_window(self)
            return b""
        if len(buffer) < size:
            raise _TRUNCATED()
        self._buffer = None
        self.hold(-size)
        return bytes(buffer)


class _Streaming(_Rpc):
    """Implements rpc.Stream."""

    _arrivals: WatchArrivals | None = None

    def start(self) -> None:
        self._buffer = bytearray()
        self._readable = asyncio.Event()
        self._room = asyncio.Event()
        self._turn = 0
        self._per_turn = RENEWALS_PER_TURN if self.method.request is pb.LeaseKeepAliveRequest else MESSAGES_PER_TURN
        self._last_size = 0  # the handler may still hold the last message
        self.hold(STREAM_BYTES)  # for the handler's tasks
        if self.method.request is pb.WatchRequest:
            order = self.server.orders.setdefault(self.connection, WriteOrder())
            self._arrivals = self.call.arrivals = WatchArrivals(order, self.hold)
        self._run(self._handle())

    def _conclude(self, code: str) -> None:
        super()._conclude(code)
        if self._arrivals is not None:
            self._arrivals.close()
            self._arrivals = self.call.arrivals = None  # it refers to this stream

    async def _handle(self) -> None:
        assert self.method.streaming is not None
        # Some clients wait for the headers before they send their first message.
        self.connection.send(self, self._headers, b"", None)
        self._headers = None
        await self.method.streaming(self.call, self)

    def on_data(self, data: bytes) -> None:
        self.call.counts.received_bytes += len(data)
        self._buffer += data
        self.hold(len(data))
        self._readable.set()
        if data and self._arrivals is not None:
            self._arrivals.receive(len(data))
            self.connection.calls.clear()  # `accept` observes no call that repeats an earlier one
        if len(self._buffer) > STREAM_BYTES and self.connection.is_full():
            self._fail(errors.shed(self.call))

    def on_shutdown(self) -> None:
        self._fail(errors.STOPPED())

    async def receive(self) -> Message | None:
        self._turn += 1
        per_turn = self._per_turn if self._last_size <= _RENEWAL_BYTES else MESSAGES_PER_TURN
        if self._turn % per_turn == 0 or self._last_size > _LARGE_BYTES:
            await asyncio.sleep(0)
        buffer, bytes_max = self._buffer, self.call.limits.message_bytes
        while len(buffer) < (size := wire.frame_size(buffer, bytes_max)):
            if self.received_all:
                if buffer:
                    raise _TRUNCATED()
                return None
            self.incomplete = bool(buffer)
            self.connection.acknowledge(self)
            self._readable.clear()
            await self._readable.wait()
        self.incomplete = False
        frame = bytes(buffer[:size])
        del buffer[:size]
        if self._arrivals is not None:
            self._arrivals.taken += size
        cheap = wire.decode_cheap(self.method.request, frame, self.encoding, bytes_max)
        message, decoded = cheap or await self._decode_in_slices(frame)
        self.hold(-self._last_size - size)
        self._last_size = 0
        self._charge(decoded)
        self._last_size, self.progress = decoded, (0, 0)
        return message

    def send(self, response: Message) -> None:
        for piece in wire.encode_pieces(response.pieces()) if type(response) is Composed else (wire.encode(response),):
            self.call.counts.sent_bytes += len(piece)
            self.connection.send(self, None, piece, None)
