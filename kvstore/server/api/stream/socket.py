"""GET /v1/stream: drives a StreamSession over a channel.

The channel calls `_on_message`, and `_flush` sends an iteration's replies as one message. Replies for a slow client
stay in the session, which pauses input when it holds too many.

Messages are dispatched on arrival until the iteration's time for input is spent. After that only small ones are,
briefly. The rest continues in the scheduler's slices.

Invariant: a client that is silent for two heartbeats despite a ping is disconnected, unless the node itself has paused
           it, or the ping waits behind replies that are moving. connection.Connection disconnects clients that stop
           reading.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial

from aiohttp import web

from kvstore.base.errors import ShareExceeded
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.limits import SLICE_SECONDS, Limits
from kvstore.base.site import refusal
from kvstore.server.api.http.connection import claim_share, disconnect, keep_buffers
from kvstore.server.api.http.connection_slots import OVER_SHARE
from kvstore.server.api.http.identity import caller_of, note_connection, watch_access
from kvstore.server.api.http.refusal_pace import RefusalPace
from kvstore.server.api.http.sockets import undelivered_bytes
from kvstore.server.api.stream.input_gate import OVERDRAFTS_MAX, InputGate
from kvstore.server.api.stream.session import CloseCode, StreamSession
from kvstore.server.metrics import Metrics
from kvstore.server.resources.long_work import Calls, LongWork
from kvstore.server.resources.memory import Memory
from kvstore.server.resources.pool import Pool
from kvstore.server.resources.tls_buffers import KeptBuffers
from kvstore.server.service.authenticator import ANONYMOUS, Caller
from kvstore.server.service.protocol import DataService, Sites
from kvstore.server.transport.dial import let_go
from kvstore.server.transport.upgrade import GONE_STATUS, accept_channel
from kvstore.wire.channel import Channel, ChannelClosed, TextMessage
from kvstore.wire.framing import KEYSPACE_HEADER

logger = logging.getLogger(__name__)

HEARTBEAT_SECONDS = 15.0
CLOSE_SECONDS = 2.0  # time allowed for the closing handshake
OVERDUE_SECONDS = 0.25  # between checks for input that has waited too long for its turn
BUSY_MESSAGES_MAX = 8  # that a connection may deliver after an iteration's time for input is spent
BUSY_SECONDS = SLICE_SECONDS / 10  # for each of those
PEERS = -1  # the streams of other nodes are scheduled as if they were one more keyspace


class StreamEndpoint:
    """All client streams of a node."""

    def __init__(
        self,
        service: DataService,
        *,
        limits: Limits,
        metrics: Metrics,
        node: str,
        cluster: str,
        memory: Memory | None = None,
        refusals: RefusalPace | None = None,
        long_work: LongWork | None = None,
        sites: Sites | None = None,
        heartbeat_seconds: float = HEARTBEAT_SECONDS,
        now: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._service = service
        self._limits = limits
        self._metrics = metrics
        self._node = node
        self._cluster = cluster
        self._memory = memory or Memory()
        self._overdrafts = Pool(OVERDRAFTS_MAX, keyspace_max=1)
        self._refusals = refusals or RefusalPace()
        self._now = now
        self._input = (long_work or LongWork(now)).input
        self._heartbeat_seconds = heartbeat_seconds
        self._open: dict[_Connection, bool] = {}  # in connection order: whether it needs an active cluster
        self._sites = sites
        if sites is not None:
            sites.on_inactive(partial(self._dismiss_clients, sites))
        metrics.add_gauge("kvstore_http_connections", self._gauge)

    def _gauge(self) -> Mapping[str, float]:
        return {"stream": len(self._open)}

    def _dismiss_clients(self, sites: Sites) -> None:
        for connection in [one for one, needs_active in self._open.items() if needs_active]:
            connection.session.deny(refusal(sites.site.role))

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """A client keeps to the first cluster that welcomes it. So one that is not active welcomes none."""
        needs_active = not caller_of(request).peer and request.headers.get(KEYSPACE_HEADER) != LOCK_KEYSPACE
        if needs_active and self._sites is not None:
            self._sites.require_serving()
        if not caller_of(request).peer and not claim_share(request, request.headers.get(KEYSPACE_HEADER, "")[:200]):
            raise ShareExceeded(OVER_SHARE)
        socket: web.WebSocketResponse = web.WebSocketResponse(
            timeout=CLOSE_SECONDS, autoping=False, compress=False, max_msg_size=self._limits.request_bytes_max
        )
        channel = await accept_channel(socket, request, message_bytes_max=self._limits.request_bytes_max)
        if channel is None:
            return web.Response(status=GONE_STATUS)
        connection = _Connection(
            request, channel, self._refusals, self._input, self._heartbeat_seconds, self._service.after_iteration
        )
        note_connection(request)
        connection.session = session = self.session(connection.wake, caller_of(request))
        session.peer = caller_of(request).peer
        if not session.peer and (transport := request.transport) is not None and not transport.is_closing():
            pool, connection.kept = self._memory.requests, keep_buffers(request, partial(self._recycle, session))
            connection.gate = InputGate(transport, pool, self._overdrafts, lambda: session.keyspace, connection.kept)
        self._open[connection] = needs_active
        try:
            with watch_access(request, connection.session.deny):
                await connection.run()
        finally:
            del self._open[connection]
            let_go(socket)
        return socket

    def _recycle(self, session: StreamSession) -> None:
        self._metrics.connections_cut += 1
        session.drain()

    def session(self, wake: Callable[[], None], caller: Caller = ANONYMOUS) -> StreamSession:
        """Create a session for a new client, on any transport."""
        return StreamSession(
            self._service.acting_for(caller),
            limits=self._limits,
            metrics=self._metrics,
            node=self._node,
            cluster=self._cluster,
            wake=wake,
            now=self._now,
            memory=self._memory,
        )

    async def drain(self, seconds_max: float) -> None:
        """Complete route long polls (REST too), finish requests for up to `seconds_max`, and close all streams."""
        self._service.end_watches()
        for connection in self._open:
            connection.session.drain()
        deadline = asyncio.get_running_loop().time() + seconds_max
        while self._open:
            left = deadline - asyncio.get_running_loop().time()
            connections = list(self._open)
            if left <= 0:
                for connection in connections:
                    connection.abort()
                return
            await asyncio.wait([connection.finished for connection in connections], timeout=left)


STREAMS = web.AppKey("streams", StreamEndpoint)


class _Connection:
    """One channel and its session."""

    session: StreamSession
    gate: InputGate | None = None  # a peer's stream has none, because it carries other clients' renewals
    kept: KeptBuffers | None = None  # likewise

    def __init__(
        self,
        request: web.Request,
        channel: Channel,
        refusals: RefusalPace,
        work: Calls,
        heartbeat_seconds: float,
        after_iteration: Callable[[Callable[[], None]], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._after_iteration = after_iteration
        self._request = request
        self._channel = channel
        self._refusals = refusals
        self._work = work
        self._heartbeat_seconds = heartbeat_seconds
        self._flush_scheduled = False
        self._awaits_turn = False  # for the session's backlog
        self._overdue_check: asyncio.TimerHandle | None = None
        self._busy_messages = 0
        self._resting = False  # reads nothing until the next iteration
        self._step_error: Exception | None = None  # `run` raises it, so that a broken invariant stops the node
        self._pinged = False  # and not heard since
        self._undelivered = 0  # bytes, at the last heartbeat
        self._closer: asyncio.Task[None] | None = None
        self.finished: asyncio.Future[None] = self._loop.create_future()

    async def run(self) -> None:
        self._heartbeat = self._loop.call_later(self._heartbeat_seconds, self._on_heartbeat)
        self._channel.on_writable = self._flush
        try:
            try:
                await self._channel.run(self._on_message)
            except TextMessage:
                self.session.fail(CloseCode.UNSUPPORTED, "the stream accepts only binary messages")
                self._flush()
            except ChannelClosed:
                self.session.lost()
            if self._step_error is not None:
                raise self._step_error
            await (self._closer or self._channel.close())
        except BaseException:
            self.abort()
            raise
        finally:
            self._heartbeat.cancel()
            self._channel.on_writable = None
            if self._overdue_check is not None:
                self._overdue_check.cancel()
            if self._closer is not None:
                self._closer.cancel()
            self.session.lost()
            if not self.finished.done():
                self.finished.set_result(None)

    def abort(self) -> None:
        transport = self._request.transport
        if transport is not None:
            transport.abort()

    def wake(self) -> None:
        """Called by the session when it has output, can accept input again, or wants to close."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._after_iteration(self._flush)

    def _on_message(self, message: bytes) -> None:
        """Synchronous replies, such as leader lease reads, are sent immediately as one message."""
        scheduled, self._flush_scheduled = self._flush_scheduled, True
        if self.gate is not None:
            self.gate.on_message()
        work = self._work
        busy = work.exhausted
        began = work.begin(BUSY_SECONDS if busy else SLICE_SECONDS)
        self.session.receive(message, work.used_up, busy=busy)
        if not scheduled:
            self._flush()
        work.spend(began)
        self._busy_messages = self._busy_messages + 1 if busy else 0
        if self._busy_messages >= BUSY_MESSAGES_MAX:
            self._resting = True
            self._loop.call_soon(self._end_rest)
        self._after_input()

    def _end_rest(self) -> None:
        self._resting, self._busy_messages = False, 0
        self._resume_input()

    def _on_slice(self) -> None:
        self._awaits_turn = False
        self._step(overdue=False)

    def _check_overdue(self) -> None:
        """With many busy streams, a turn may take longer to come than a request should wait."""
        self._overdue_check = None
        self._work.begin()
        self._step(overdue=True)

    def _step(self, *, overdue: bool) -> None:
        """Dispatch a part of the backlog."""
        if self.session.closed:
            return
        try:
            if not self.session.paused:
                self.session.process_backlog(self._work.used_up, overdue=overdue)
        except Exception as error:
            self._step_error = error
            self.session.lost()
            self.abort()
            self._channel.resume()
        else:
            self._after_input()
            self._resume_input()

    def _after_input(self) -> None:
        session = self.session
        if session.overloaded and not session.peer:  # all tenants share a peer's stream; it paces its own clients
            self._throttle()
        if self._resting or not session.has_room or session.closing is not None:
            self._channel.pause()
        if session.has_more:
            self._resume_input()

    def _resume_input(self) -> None:
        """Continue with the backlog and with reading, as far as the session allows."""
        session = self.session
        if session.paused or session.closing is not None:
            return
        if session.has_more:
            if not self._awaits_turn:
                self._awaits_turn = True
                self._work.call(PEERS if session.peer else session.keyspace, self._on_slice)
            if self._overdue_check is None:
                self._overdue_check = self._loop.call_later(OVERDUE_SECONDS, self._check_overdue)
        if self._channel.paused and session.has_room and not self._resting:
            self._channel.resume()

    def _flush(self) -> None:
        self._flush_scheduled = False
        channel, session = self._channel, self.session
        while channel.writable and (message := session.take()) is not None:
            channel.send(message)
            if self.kept is not None and (transport := self._request.transport) and not transport.is_closing():
                self.kept.on_write(max(len(message), transport.get_write_buffer_size()))
        if not channel.writable:
            session.on_stalled(partial(disconnect, self._request), partial(undelivered_bytes, self._request.transport))
        if session.closing is not None:
            if self._closer is None and not session.closed:
                self._closer = self._loop.create_task(self._close(*session.closing))
        elif channel.paused:
            self._resume_input()

    async def _close(self, code: CloseCode, reason: str) -> None:
        """Send the remaining replies, and then the close frame."""
        self._flush()
        while not self._channel.writable:
            await self._channel.wait_writable()
            self._flush()
        if code is not CloseCode.GOING_AWAY:
            logger.info("stream from %s closed: %s", self._request.remote, reason)
        await self._channel.close(code, reason.encode())

    def _throttle(self) -> None:
        """After an OVERLOADED reply, pause reading until the reserved slot."""
        self.session.overloaded = False
        now = self._loop.time()
        until = self._refusals.reserve(now)
        if until > now:
            self.session.throttled = True
            self._loop.call_at(until, self._end_throttle)

    def _end_throttle(self) -> None:
        self.session.throttled = False
        self.wake()

    def _on_heartbeat(self) -> None:
        """Ping a silent client, or disconnect it if it ignored the previous ping."""
        self._heartbeat = self._loop.call_later(self._heartbeat_seconds, self._on_heartbeat)
        transport, before = self._request.transport, self._undelivered
        self._undelivered = undelivered_bytes(transport)
        alive = self._channel.heard or (self._pinged and self._undelivered < before)
        held_back = not self.session.has_room or (self.gate is not None and self.gate.waiting is not None)
        if alive or held_back or self._request.protocol.writing_paused:
            self._channel.heard = self._pinged = False
        elif self._pinged:
            logger.info("stream from %s closed: ping timed out", self._request.remote)
            self.abort()
        else:
            self._pinged = True
            self._channel.ping()
