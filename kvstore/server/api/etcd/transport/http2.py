"""HTTP/2 server connections, with flow control, timeouts and memory limits. Only this module imports ngh2.

Invariant: the streams, request bytes and unsent response bytes of a connection are charged to the node's pool. Over
           CONNECTION_BYTES_MAX or its keyspace's share, it gets no new work. If the connections overdraw the pool, the
           largest is closed.
Invariant: a connection whose client does not read is not read either, so control frames cannot pile up.
Invariant: a connection handles a bounded number of frames per loop iteration, so a flood cannot delay Raft.
Invariant: output beyond one write per loop iteration waits for the turn of the keyspace that the connection uses.
Invariant: a client that reads gets GOAWAY before its connection ends.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from math import inf
from typing import Protocol, cast

import ngh2
from ngh2 import DataReceived, ErrorCode, NGH2Error, RequestReceived, Setting, StreamClosed

from kvstore.base.limits import HEADER_SECONDS_MAX, KIB, MIB
from kvstore.server.api.etcd.rpc import Call, RpcError, Status
from kvstore.server.api.etcd.transport import grpc_wire as wire
from kvstore.server.api.etcd.transport.authority import PREFACE, AuthorityFilter
from kvstore.server.api.http.connection_slots import ConnectionSlots, SlotHolder
from kvstore.server.api.http.sockets import reset, stop_sending, undelivered_bytes, waiting_bytes
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import Slices
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.pool import BEGUN, SMALL, Hold, Pool
from kvstore.server.resources.tls_buffers import KeptBuffers, TlsBuffers
from kvstore.server.resources.waiting_reads import WaitingReads
from kvstore.server.transport.quiet_log import QuietLog

logger = logging.getLogger(__name__)

STREAMS_MAX = 4_096
MANY_STREAMS = 128
HEADER_BYTES_MAX = 16 * KIB  # a request with more is refused
DECODED_HEADER_BYTES_MAX = 256 * KIB  # more ends the connection, because skipping headers would corrupt its HPACK table
CONNECTION_BYTES_MAX = 128 * MIB
STREAM_BYTES = 8 * KIB  # charged for a stream's own objects
SEND_QUEUE_BYTES = 256 * KIB  # a stream has room below this
UPLOADS_MAX = 16  # requests per connection that may exceed the initial window at once
READS_AGAIN_MAX = 4  # places of a connection in its keyspace's queue for the memory of bulk responses
SLOW_READ_SECONDS = 1.0
STALL_SECONDS = 30.0
IDLE_SECONDS = 300.0
CHECK_SECONDS = 5.0
LINGER_SECONDS = 2.0  # for the client to read GOAWAY and close
DEADLINE_STEP_SECONDS = 0.02  # between two scans for expired deadlines
EVENTS_PER_TURN = 1_024

_FRAME_HEAD_BYTES = 9
_FIELD_BYTES = 32  # what each header counts, apart from its name and value (RFC 9113, section 6.5.2)
_UNRECORDED_BYTES = 16 * KIB  # a small request is added to the node's total only with the next output
_READ_BYTES = 16 * KIB  # bounds what compressed headers can expand to in one step
_WRITE_BYTES = 256 * KIB
_OVERTAKING_BYTES = 32 * KIB  # written out of turn, for control frames and the small responses of other streams
_UPLOAD_WINDOW = 4 * MIB
_CONNECTION_WINDOW = 1_024 * MIB  # never the limit, so a blocked stream does not block the others
_SETTINGS = {
    Setting.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
    Setting.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
    Setting.NO_RFC7540_PRIORITIES: 1,
}
_INTERLEAVED = ngh2.Priority(incremental=True)  # needs that last setting
_SEQUENTIAL_BYTES = 64 * KIB  # by default, a stream's queued output goes before all that of later streams
_EMPTY_SETTINGS = b"\0\0\0\4\0\0\0\0\0"
_CONFIGURATION = ngh2.Configuration(
    auto_window_update=False,
    max_inbound_header_list_size=DECODED_HEADER_BYTES_MAX,
    max_inbound_header_count=DECODED_HEADER_BYTES_MAX // _FIELD_BYTES,
    max_continuations=DECODED_HEADER_BYTES_MAX // (8 * KIB),
    stream_reset_rate_limit=(2 * STREAMS_MAX, 2_000),  # gRPC clients cancel calls with resets
)

Headers = Sequence[tuple[bytes, bytes]]


class LatestCall(Protocol):
    keyspace: str

    def slices(self) -> Slices: ...


def _is_valid_request(headers_frame: bytes) -> bool:
    trial = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
    trial.initiate_connection()
    try:
        trial.receive_data(PREFACE + _EMPTY_SETTINGS + headers_frame)
    except NGH2Error:
        return False
    return any(type(event) is RequestReceived for event in trial.events())


def _goaway(last_stream: int, code: int, reason: str) -> bytes:
    """After an error the library sends nothing more, perhaps not even the SETTINGS that must come first."""
    payload = last_stream.to_bytes(4) + code.to_bytes(4) + reason.encode()[:200]
    return _EMPTY_SETTINGS + len(payload).to_bytes(3) + b"\7\0\0\0\0\0" + payload


class Http2Server:
    """The HTTP/2 connections of a node."""

    def __init__(self, metrics: Metrics, reads: WaitingReads, slots: ConnectionSlots, tls: TlsBuffers) -> None:
        self.tls = tls
        self.metrics = metrics
        self.slots = slots
        self.connections: dict[Http2Connection, None] = {}
        self.reads = reads
        self.pool = pool = reads.pool
        self.streams = Pool(pool.total * 2 // 3)  # counts the streams' own bytes again; see `has_too_many_streams`
        self._due: list[Http2Connection] = []  # to be flushed
        self.warnings = QuietLog(logger)
        metrics.add_gauge("kvstore_etcd_open", self._counts)
        metrics.add_gauge("kvstore_etcd_buffer_bytes", lambda: {"": self.charged_bytes})

    @property
    def charged_bytes(self) -> int:
        return sum([one.charged.amount for one in self.connections])

    def _counts(self) -> dict[str, float]:
        return {"connections": len(self.connections), "streams": sum(len(one.exchanges) for one in self.connections)}

    def dismiss_connections(self) -> None:
        for connection in self.connections:
            connection.shut_down()

    async def drain(self, seconds: float) -> None:
        self.dismiss_connections()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while any(one.is_busy() for one in self.connections):  # noqa: ASYNC110
                    await asyncio.sleep(0.005)

    async def close(self) -> None:
        for connection in self.connections:
            connection.abort()
        while self.connections:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    def flush_soon(self, connection: Http2Connection) -> None:
        if not self._due:
            connection.loop.call_soon(self._flush)
        self._due.append(connection)

    def _flush(self) -> None:
        """A write may wake a process that displaces this one from the CPU's caches, so the writes stay together."""
        due, self._due = self._due, []
        for connection, data in [(one, one.begin_flush()) for one in due]:
            if data:
                connection.write(data)
        for connection in due:
            try:
                connection.end_flush()
            except Exception:  # it runs the streams' callbacks, whose bugs must not stall the other connections
                logger.exception("an etcd connection failed")
                connection.abort()
        self._enforce()

    def _enforce(self) -> None:
        """No connection is closed for what the pool's other users hold, which stays within their shares."""
        pool = self.pool
        while pool.used > pool.floor and not pool.fits(0) and self.charged_bytes > pool.available // 2:
            max(self.connections, key=lambda one: one.charged.amount).disconnect("the node's buffers are full")


class Exchange:
    """One stream. Subclasses implement the `on_` methods; this class discards its input."""

    deadline = inf
    sent = 0
    incomplete = False  # the client owes the rest of a message
    progress = (0, 0)  # at the last check
    progress_at = 0.0

    def __init__(self, connection: Http2Connection, stream_id: int) -> None:
        self.connection = connection
        self.id = stream_id
        self.held = STREAM_BYTES
        self.unacknowledged = 0
        self.received_all = False
        self.finished = False  # nothing more can be sent
        self.closed = False  # its bytes have been released
        connection.exchanges[stream_id] = self
        connection.held += STREAM_BYTES

    def hold(self, size: int) -> None:
        """Charge bytes to the connection until the stream closes. A negative size releases them."""
        if not self.closed:
            self.held += size
            self.connection.held += size

    def on_data(self, data: bytes) -> None:
        """`received_all` is set before the last call."""

    def on_room(self) -> None:
        """Follows a `has_room` that returned False."""

    def on_deadline(self) -> None: ...

    def on_shutdown(self) -> None:
        """The server is stopping."""

    def on_abort(self) -> None:
        """The stream closed before the response was complete."""


class Http2Connection(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(
        self,
        server: Http2Server,
        slot: SlotHolder,
        accept: Callable[[Http2Connection, int, dict[bytes, bytes]], Exchange],
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.exchanges: dict[int, Exchange] = {}
        self.held = 0  # by the exchanges
        self.charged = Hold(server.pool, "")  # as of the last flush
        self._streams = Hold(server.streams, "")
        self.slot = slot
        self.latest_call: LatestCall | None = None
        self.calls: dict[bytes, tuple[bytes, Call]] = {}  # by direct method: the token and context of its latest call
        self.decoding = asyncio.Lock()
        self.reads = server.reads
        self.reading_again = asyncio.Semaphore(READS_AGAIN_MAX)
        self._took_at = -inf  # when its client last took a large piece of output
        self._writer: asyncio.Task[None] | None = None  # while there is more output than one write
        self._unsent = 0
        self._large_since = inf  # when its backlog of large messages began
        self._server = server
        self._accept = accept
        self._h2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self._authority = AuthorityFilter(_is_valid_request)
        self._input = b""  # deferred, with reading paused
        self._events = 0  # since the last flush
        self._reading = True
        self._flush_due = False
        self._closed = False
        self._stalled: tuple[int, float] | None = None  # while the socket is full: undelivered bytes, and since when
        self._blocked: dict[Exchange, None] = {}  # waiting for room
        self._unread: dict[Exchange, None] = {}  # answered before the request ended
        self._uploads: dict[Exchange, None] = {}
        self._waiting_uploads: dict[Exchange, None] = {}
        self._used = False  # since the last check
        self._idle_at = self.loop.time() + HEADER_SECONDS_MAX  # until the client's preface is complete
        self._greeted = False
        self._kept: KeptBuffers | None = None  # with TLS
        self._last_stream = 0
        self._next_deadline = inf
        self._deadline_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._server.connections[self] = None
        self.reads.stalled.watch(self.charged, self.disconnect, self._progress)
        self._peer = transport.get_extra_info("peername")
        if transport.get_extra_info("ssl_object") is not None:
            self._kept = KeptBuffers(self._server.tls, self._recycle)
        self._check_timer = self.loop.call_later(CHECK_SECONDS, self._check)
        self._h2.initiate_connection(_SETTINGS)
        self._h2.set_local_window_size(_CONNECTION_WINDOW)
        self._flush_soon()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        self._check_timer.cancel()
        del self._server.connections[self]
        if self._kept is not None:
            self._kept.release()
        self._server.slots.release(self.slot)

    # -- input

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        if self._kept is not None:
            self._kept.on_read(len(data))
        data, self._input = self._input + data, b""
        try:
            for start in range(0, len(data), _READ_BYTES):
                if self._events >= EVENTS_PER_TURN or self._stalled is not None:
                    self._input = data[start:]
                    if self._reading:
                        self._reading = False
                        self.transport.pause_reading()
                    self._flush_soon()
                    return
                piece = data[start : start + _READ_BYTES]
                self._h2.receive_data(self._authority.feed(piece) if self._authority.active else piece)
                self._events += 32  # frames that cause no event cost time too
                self._dispatch()
                if self._closed:
                    return
            if self._h2.want_write or self.held > _UNRECORDED_BYTES or self.charged.amount or not self._reading:
                self._flush_soon()
        except NGH2Error as error:
            self._fail(error)

    def _dispatch(self) -> None:
        events, exchanges = self._h2.events(), self.exchanges
        self._events += len(events)
        for event in events:
            if type(event) is DataReceived:
                self._receive(event.stream_id, event.data, event.end_stream)
            elif type(event) is RequestReceived:
                self._begin(event.stream_id, event.headers)
                if event.end_stream:
                    self._receive(event.stream_id, b"", True)
            elif type(event) is StreamClosed:
                if (exchange := exchanges.pop(event.stream_id, None)) is not None:
                    self._forget(exchange)
            elif type(event) is ngh2.TrailersReceived:
                self._receive(event.stream_id, b"", True)
            elif type(event) is ngh2.SettingsReceived and not self._greeted:
                self._greeted, self._idle_at = True, self.loop.time() + IDLE_SECONDS
            elif type(event) is ngh2.ConnectionClosed:
                self._server.metrics.etcd_connections_dropped += bool(event.error_code)
                self._close(self._last_output())
                return

    def _begin(self, stream_id: int, headers: Headers) -> None:
        self._used, self._last_stream = True, stream_id
        size = len(b"".join(chain(*headers))) + _FIELD_BYTES * len(headers)
        if size <= HEADER_BYTES_MAX:
            self._accept(self, stream_id, dict(headers))
            return
        self._events += size // KIB
        if wire.is_grpc(dict(headers)):
            error = RpcError(Status.RESOURCE_EXHAUSTED, f"kvstore: metadata exceeds {HEADER_BYTES_MAX:,} bytes")
            self.send(Exchange(self, stream_id), wire.RESPONSE_HEADERS, b"", wire.error_trailers(error))
        else:
            self.send(Exchange(self, stream_id), ((b":status", b"431"),), b"", ())

    def _receive(self, stream_id: int, data: bytes, last: bool) -> None:
        if (exchange := self.exchanges.get(stream_id)) is not None:
            exchange.unacknowledged += len(data)
            exchange.received_all = last
            if not exchange.finished:
                exchange.on_data(data)

    def acknowledge(self, exchange: Exchange) -> None:
        """Return the received bytes to the client's flow-control windows."""
        size, exchange.unacknowledged = exchange.unacknowledged, 0
        if size and not self._closed:
            try:
                self._h2.acknowledge_received_data(size, exchange.id)
            except NGH2Error:
                return
            if self._h2.want_write:
                self._flush_soon()

    def request_window(self, exchange: Exchange) -> None:
        """Let the client send the rest of a large request, once fewer than UPLOADS_MAX others are open."""
        if exchange in self._uploads:
            self.acknowledge(exchange)
        elif len(self._uploads) >= UPLOADS_MAX:
            self._waiting_uploads[exchange] = None
        else:
            self._uploads[exchange] = None
            with suppress(NGH2Error):
                self._h2.set_local_window_size(_UPLOAD_WINDOW, stream_id=exchange.id)
            self._flush_soon()

    def _forget(self, exchange: Exchange) -> None:
        if not exchange.finished:
            exchange.finished = True
            exchange.on_abort()
        exchange.closed = True
        self.held -= exchange.held
        if exchange.unacknowledged:
            self.acknowledge(exchange)
        if self._uploads:
            self._uploads.pop(exchange, None)
            self._waiting_uploads.pop(exchange, None)
            if self._waiting_uploads and len(self._uploads) < UPLOADS_MAX:
                oldest = next(iter(self._waiting_uploads))
                del self._waiting_uploads[oldest]
                self.request_window(oldest)

    # -- output

    def is_full(self, size: int = 0) -> bool:
        """Whether to refuse new work, which is a message of `size` bytes if that is known. Many connections with one
        large message each would overdraw the pool, which costs them all their streams."""
        total = self.held + self._unsent
        if (total < MIB and size <= UNMETERED_BYTES) or self._closed:
            return False
        self._charge(total)
        lane = BEGUN if self._unsent >= MIB else SMALL  # a client that does not read is refused first
        pool, keyspace = self.charged.pool, self.charged.keyspace
        if total < MIB and not pool.allows(keyspace, 0, lane):
            others = self._server.connections
            if any(one._hoards(size) for one in others):  # the message passes, and an overdraft closes the largest
                return False
        return total > CONNECTION_BYTES_MAX or pool.admit(keyspace, 0, lane) is None

    def lets_pass(self, size: int = 0) -> bool:
        """Whether a small message may pass although it `is_full`, because the client is busy reading large ones."""
        is_reading = self._unsent >= MIB and self.loop.time() - self._took_at < SLOW_READ_SECONDS
        return is_reading and size <= UNMETERED_BYTES and self.charged.pool.fits(size)

    def takes_result(self, size: int) -> bool:
        """Whether to send the result of a write, which can neither wait nor be repeated. While the client keeps up, it
        may exceed the keyspace's share."""
        if not self.is_full(size) or self.lets_pass(size):
            return True
        keeps_up = self.loop.time() - max(self._took_at, self._large_since) < SLOW_READ_SECONDS
        return keeps_up and self._unsent < CONNECTION_BYTES_MAX and self.charged.pool.fits(size)

    def has_backlog(self) -> bool:
        """Whether a bulk response should wait for earlier ones. So one client cannot take its keyspace's share."""
        return self._unsent >= min(CONNECTION_BYTES_MAX, self.charged.pool.total // 4) or self.reading_again.locked()

    def _progress(self) -> object:
        """A connection without unread output always counts as progressing."""
        if self._unsent <= UNMETERED_BYTES and self._stalled is None:
            return object()
        return self._took_at, self._large_since, self._stalled and undelivered_bytes(self.transport)

    def _hoards(self, size: int) -> bool:
        """Whether it holds much more than a message of this size, or is slow to read a large one."""
        is_slow = self._unsent > UNMETERED_BYTES and self.loop.time() - self._large_since > SLOW_READ_SECONDS
        return is_slow or self.charged.amount > size + MIB

    def has_too_many_streams(self) -> bool:
        """Streams can wait for hours, as for a lock. Connections with many therefore get a third of the pool for them,
        which leaves part of the keyspace's half for other callers' large responses."""
        if len(self.exchanges) < MANY_STREAMS or self._closed:
            return False
        self._charge(self.held + self._unsent)
        if self._streams.pool.allows(self._streams.keyspace):
            return False
        self.charged.pool.shed += 1
        return True

    def _charge(self, total: int) -> None:
        if self.latest_call is not None:
            self.charged.move(self.latest_call.keyspace)
            self._streams.move(self.latest_call.keyspace)
        self.charged.resize(total)
        self._streams.resize(STREAM_BYTES * len(self.exchanges))

    def unsent(self, exchange: Exchange) -> int:
        return self._h2.queued_body_size(exchange.id)

    def has_room(self, exchange: Exchange) -> bool:
        if exchange.finished:
            return False
        if self._unsent < SEND_QUEUE_BYTES or (
            self._unsent < min(CONNECTION_BYTES_MAX // 4, self.charged.pool.total // 8)
            and self._h2.queued_body_size(exchange.id) < SEND_QUEUE_BYTES
        ):
            return True
        self._blocked[exchange] = None
        return False

    def send(self, exchange: Exchange, headers: Headers | None, data: bytes, trailers: Headers | None) -> None:
        """Queue parts of a response. Trailers end it, even empty ones."""
        if exchange.finished:
            return
        h2, stream_id = self._h2, exchange.id
        try:
            if headers is not None and not data and trailers is not None:
                h2.send_response(stream_id, (*headers, *trailers), end_stream=True)
            else:
                if headers is not None:
                    h2.send_response(stream_id, headers)
                if data:
                    h2.send_data(stream_id, data)
                    self._unsent += len(data)
                    if len(data) > UNMETERED_BYTES:  # the node's total is otherwise updated once per loop iteration
                        self._charge(max(self.charged.amount, self.held + self._unsent))
                        if self._unsent - len(data) <= UNMETERED_BYTES:
                            self._large_since = self.loop.time()
                    if trailers is None or len(data) > _SEQUENTIAL_BYTES:
                        self._interleave(exchange, len(data))
                if trailers:
                    h2.send_trailers(stream_id, trailers)
                elif trailers is not None:
                    h2.end_stream(stream_id)
        except NGH2Error:  # usually the client has reset the stream, and that event is still to be handled
            self.reset(exchange)
        if trailers is not None:
            exchange.finished = True
            if not exchange.received_all:
                self._unread[exchange] = None
        if not self._flush_due:
            self._flush_soon()

    def _interleave(self, exchange: Exchange, size: int) -> None:
        """Let other streams overtake one that has sent much."""
        if exchange.sent <= _SEQUENTIAL_BYTES < exchange.sent + size:
            self._h2.set_stream_priority(exchange.id, _INTERLEAVED, ignore_client_signal=True)
        exchange.sent += size

    def reset(self, exchange: Exchange, code: int = ErrorCode.CANCEL) -> None:
        with suppress(NGH2Error):
            self._h2.reset_stream(exchange.id, code)
        self._flush_soon()

    def _flush_soon(self) -> None:
        if not self._flush_due:
            self._flush_due = True
            self._server.flush_soon(self)

    def begin_flush(self) -> bytes:
        """What to write now. `end_flush` follows."""
        self._flush_due = False
        size = _WRITE_BYTES if self._writer is None else _OVERTAKING_BYTES
        data = self._output(size)
        if len(data) >= size and self._writer is None:
            self._writer = self.loop.create_task(self._write_backlog())
        return data

    def end_flush(self) -> None:
        if self._closed or self.transport.is_closing():
            return
        self._dispatch()
        self._events = 0
        self._unsent = self._h2.queued_body_size()
        if self._stalled is None and (self._blocked or self._unread or not self._reading):
            self._resume()
        if not self._closed:
            total = self.held + self._unsent + len(self._input) + self.transport.get_write_buffer_size()
            if total != self.charged.amount:
                self._charge(total)

    def _output(self, size: int) -> bytes:
        """About this many bytes, which the caller must write before any others."""
        if self._closed or self._stalled is not None or self.transport.is_closing():
            return b""
        try:
            return self._whole_frames(size)
        except NGH2Error as error:
            self._fail(error)
            return b""

    def write(self, data: bytes) -> None:
        self.transport.write(data)
        if len(data) > STREAM_BYTES:
            self._took_at = self.loop.time()
        if self._kept is not None and not self.transport.is_closing():
            self._kept.on_write(max(len(data), self.transport.get_write_buffer_size()))

    def _write(self, size: int) -> bool:
        """Write about this many bytes. Return whether more may be ready."""
        if data := self._output(size):
            self.write(data)
            self._dispatch()
        return len(data) >= size and not self._closed

    def _whole_frames(self, size: int) -> bytes:
        """The library cuts its output anywhere, but `disconnect` must be able to append a frame."""
        data, end = self._h2.data_to_send(size), 0
        if len(data) < size:
            return data
        while end < len(data):
            if (missing := end + _FRAME_HEAD_BYTES - len(data)) > 0:
                data += self._h2.data_to_send(missing)
            end += _FRAME_HEAD_BYTES + int.from_bytes(data[end : end + 3])
        return data + self._h2.data_to_send(end - len(data)) if end > len(data) else data

    async def _write_backlog(self) -> None:
        slices = None if self.latest_call is None else self.latest_call.slices()
        try:
            while True:
                await (asyncio.sleep(0) if slices is None else slices.next())
                self._flush_soon()  # updates the charges, and resumes what waited for room
                while (more := self._write(_WRITE_BYTES)) and slices is not None and not slices.used_up:
                    pass
                if not more:
                    return
        finally:
            self._writer = None

    def _resume(self) -> None:
        """Continue whatever waited for output to leave."""
        unread, self._unread = self._unread, {}
        for exchange in unread:
            if exchange.id in self.exchanges:
                if self._h2.queued_body_size(exchange.id):
                    self._unread[exchange] = None
                else:
                    self.reset(exchange, ErrorCode.NO_ERROR)  # RFC 9113, section 8.1
        blocked, self._blocked = self._blocked, {}
        for exchange in blocked:
            if self.has_room(exchange):
                exchange.on_room()
        if not self._reading:
            self.data_received(b"")
            if not self._input and not self._closed:
                self._reading = True
                self.transport.resume_reading()

    def pause_writing(self) -> None:
        self._stalled = (waiting_bytes(self.transport), self.loop.time())

    def resume_writing(self) -> None:
        self._stalled = None
        self._flush_soon()

    # -- timeouts

    def set_deadline(self, exchange: Exchange, deadline: float) -> None:
        """One timer serves the whole connection, so most calls do not touch it."""
        exchange.deadline = deadline
        if deadline < self._next_deadline - DEADLINE_STEP_SECONDS:
            if self._deadline_timer is not None:
                self._deadline_timer.cancel()
            now = self.loop.time()
            self._next_deadline = min(max(deadline, now + DEADLINE_STEP_SECONDS), now + IDLE_SECONDS)
            self._deadline_timer = self.loop.call_at(self._next_deadline, self._expire)

    def _expire(self) -> None:
        self._next_deadline, now = inf, self.loop.time()
        for exchange in self.exchanges.values():
            if exchange.finished:
                continue
            if exchange.deadline <= now:
                exchange.on_deadline()
            else:
                self.set_deadline(exchange, exchange.deadline)

    def _check(self) -> None:
        if self._closed or self.transport.is_closing():  # the client has not taken the last bytes
            self.slot.abort()
            return
        self._check_timer = self.loop.call_later(CHECK_SECONDS, self._check)
        now = self.loop.time()
        if self._stalled is not None:
            if (waiting := waiting_bytes(self.transport)) < self._stalled[0]:
                self._stalled = (waiting, now)
            elif now - self._stalled[1] >= STALL_SECONDS:
                self.disconnect("the client stopped reading")
        elif self._used or self.exchanges:
            self._used, self._idle_at = False, now + IDLE_SECONDS
            self._reset_stalled_streams(now)
        elif now >= self._idle_at:
            self.shut_down()

    def _reset_stalled_streams(self, now: float) -> None:
        """Reset the streams whose client neither completes its message nor takes the finished response."""
        for exchange in self.exchanges.values():
            if exchange.finished or (exchange.incomplete and exchange not in self._waiting_uploads):
                progress = (exchange.held, self._h2.queued_body_size(exchange.id))
                if progress != exchange.progress:
                    exchange.progress, exchange.progress_at = progress, now
                elif now - exchange.progress_at >= STALL_SECONDS:
                    self.reset(exchange)
            else:
                exchange.progress = (0, 0)

    # -- closing

    def claim_share(self, keyspace: str) -> bool:
        """After False, the connection closes once the call has been refused."""
        if not (has_share := self._server.slots.claim_share(self.slot, keyspace)):
            self.loop.call_soon(self.shut_down)
        return has_share

    def shut_down(self) -> None:
        """Send GOAWAY, and close once the open streams have ended. Clients retry later streams elsewhere."""
        if not self._closed:
            with suppress(NGH2Error):
                self._h2.send_goaway()
            for exchange in self.exchanges.values():
                exchange.on_shutdown()
            self._flush_soon()

    def _recycle(self) -> None:
        self._server.metrics.etcd_connections_dropped += 1
        self.shut_down()

    def is_busy(self) -> bool:
        return not self._closed or self._stalled is not None

    def abort(self) -> None:
        self._end()
        self.slot.abort()  # a TLS transport may be unusable once it is closing
        if not self.transport.is_closing():
            self.transport.abort()

    def _fail(self, error: NGH2Error) -> None:
        excessive = isinstance(error, ngh2.DenialOfServiceError)
        self.disconnect(
            f"HTTP/2 error: {error}", ErrorCode.ENHANCE_YOUR_CALM if excessive else ErrorCode.PROTOCOL_ERROR
        )

    def disconnect(self, reason: str, code: int = ErrorCode.ENHANCE_YOUR_CALM) -> None:
        self._server.metrics.etcd_connections_dropped += 1
        text = f"etcd connection from {self._peer} closed: {reason}"
        self._server.warnings.warn("closed", text, now=self.loop.time())
        if self._stalled is None:
            self._close(_goaway(self._last_stream, code, reason))
        else:
            self._end()
            reset(self.transport)

    def _last_output(self) -> bytes:
        try:
            return self._whole_frames(_WRITE_BYTES)
        except NGH2Error:
            return b""

    def _close(self, output: bytes) -> None:
        self._end()
        if not self.transport.is_closing():
            self.transport.write(output)
            self._check_timer.cancel()
            self._check_timer = self.loop.call_later(LINGER_SECONDS, self._check)
            stop_sending(self.transport)

    def _end(self) -> None:
        if self._closed:
            return
        self._closed = True
        self.reads.stalled.discard(self.charged)
        self.charged.release()
        self._streams.release()
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        if self._writer is not None:
            self._writer.cancel()
        for waiting in (self._blocked, self._unread, self._uploads, self._waiting_uploads):
            waiting.clear()
        while self.exchanges:
            self._forget(self.exchanges.popitem()[1])
        # Release the buffers now: a cancelled handler may keep this object alive.
        self._input, self._h2 = b"", ngh2.Connection(ngh2.Role.SERVER)
