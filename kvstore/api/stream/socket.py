"""GET /v1/stream: drives a StreamSession over an aiohttp WebSocket.

Each connection has a reader (the request handler) and a sender task, which block only on their own client. `_flush`
sends an iteration's replies as one message. The sender task takes over for slow clients, pings and closing.

Invariant: a client that is silent for two heartbeats despite a ping is disconnected, unless the node itself has paused
           it. connection.Connection disconnects clients that stop reading.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from functools import partial

from aiohttp import WSMsgType, web

from kvstore.api.identity import caller_of, watch_access
from kvstore.api.refusal_pace import RefusalPace
from kvstore.api.stream.session import CloseCode, StreamSession
from kvstore.base.at_once import hand_over, room
from kvstore.base.limits import Limits
from kvstore.base.metrics import Metrics
from kvstore.service.authenticator import ANONYMOUS, Caller
from kvstore.service.protocol import DataService
from kvstore.transport.dial import let_go
from kvstore.transport.upgrade import GONE_STATUS, upgrade

logger = logging.getLogger(__name__)

HEARTBEAT_SECONDS = 15.0
CLOSE_SECONDS = 2.0  # time allowed for the closing handshake
DRAIN_SECONDS = 5.0  # time to finish requests at shutdown; equals the default deadline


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
        refusals: RefusalPace | None = None,
        heartbeat_seconds: float = HEARTBEAT_SECONDS,
    ) -> None:
        self._service = service
        self._limits = limits
        self._metrics = metrics
        self._node = node
        self._cluster = cluster
        self._refusals = refusals or RefusalPace()
        self._heartbeat_seconds = heartbeat_seconds
        self._open: dict[_Connection, None] = {}  # in connection order
        metrics.add_gauge("kvstore_http_connections", self._gauge)

    def _gauge(self) -> Mapping[str, float]:
        return {"stream": len(self._open)}

    async def handle(self, request: web.Request) -> web.StreamResponse:
        socket: web.WebSocketResponse = web.WebSocketResponse(
            timeout=CLOSE_SECONDS, autoping=False, compress=False, max_msg_size=self._limits.request_bytes_max
        )
        if not await upgrade(socket, request):
            return web.Response(status=GONE_STATUS)
        connection = _Connection(
            request, socket, self._refusals, self._heartbeat_seconds, self._service.after_iteration
        )
        connection.session = self.session(connection.wake, caller_of(request))
        connection.session.peer = caller_of(request).peer
        self._open[connection] = None
        try:
            with watch_access(request, connection.session.deny):
                await connection.run()
        finally:
            del self._open[connection]
            let_go(socket)
        return socket

    def session(self, wake: Callable[[], None], caller: Caller = ANONYMOUS) -> StreamSession:
        """Create a session for a new client, on any transport."""
        return StreamSession(
            self._service.acting_for(caller),
            limits=self._limits,
            metrics=self._metrics,
            node=self._node,
            cluster=self._cluster,
            wake=wake,
        )

    async def drain(self) -> None:
        """Complete route long polls (REST too), finish requests for up to DRAIN_SECONDS, and close all streams."""
        self._service.end_watches()
        for connection in self._open:
            connection.session.drain()
        deadline = asyncio.get_running_loop().time() + DRAIN_SECONDS
        while self._open:
            left = deadline - asyncio.get_running_loop().time()
            connections = list(self._open)
            if left <= 0:
                for connection in connections:
                    connection.abort()
                return
            await asyncio.wait([connection.finished for connection in connections], timeout=left)


STREAMS = web.AppKey("streams", StreamEndpoint)
REFUSALS = web.AppKey("refusals", RefusalPace)


class _Connection:
    """One WebSocket and its session."""

    session: StreamSession

    def __init__(
        self,
        request: web.Request,
        socket: web.WebSocketResponse,
        refusals: RefusalPace,
        heartbeat_seconds: float,
        after_iteration: Callable[[Callable[[], None]], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._after_iteration = after_iteration
        self._request = request
        self._socket = socket
        self._refusals = refusals
        self._heartbeat_seconds = heartbeat_seconds
        self._sender_waiter: asyncio.Future[None] | None = None
        self._flush_scheduled = False
        self._full: asyncio.Future[None] | None = None  # resolves when the socket is writable again
        self._reader_waiter: asyncio.Future[None] | None = None
        self._heard = True  # since the last heartbeat
        self._pinged = False  # and not heard since
        self._ping_due = False
        self.finished: asyncio.Future[None] = self._loop.create_future()

    def wake(self) -> None:
        """Called by the session when it has output, can accept input again, or wants to close."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._after_iteration(self._flush)
        waiter = self._reader_waiter
        if waiter is not None and not (self.session.paused and self.session.closing is None):
            self._reader_waiter = None
            if not waiter.done():
                waiter.set_result(None)

    def _run_and_flush(self, step: Callable[[], None]) -> None:
        """Run `step` and send its synchronous replies, such as leader lease reads, as one message."""
        if self._flush_scheduled:
            step()
            return
        self._flush_scheduled = True
        try:
            step()
        finally:
            self._flush()

    def _flush(self) -> None:
        self._flush_scheduled = False
        waiter = self._sender_waiter
        if waiter is None:
            return  # the sender task is running and will pick up the output
        session = self.session
        while self._full is None and (message := session.take()) is not None:
            try:
                self._full = hand_over(self._socket.send_bytes(message))
            except ConnectionError:
                return  # the reader handles the disconnect
        if self._full is not None or self._ping_due or session.closing is not None:
            self._sender_waiter = None
            if not waiter.done():
                waiter.set_result(None)

    def abort(self) -> None:
        transport = self._request.transport
        if transport is not None:
            transport.abort()

    async def run(self) -> None:
        sender = self._loop.create_task(self._send())
        self._heartbeat = self._loop.call_later(self._heartbeat_seconds, self._on_heartbeat)
        try:
            await self._read()
        finally:
            self._heartbeat.cancel()
            if self.session.closing is None:  # the client disconnected, so discard pending output
                self.session.lost()
                sender.cancel()
            with contextlib.suppress(ConnectionError, asyncio.CancelledError):
                await sender
            self.session.lost()
            if not self.finished.done():
                self.finished.set_result(None)

    async def _read(self) -> None:
        socket = self._socket
        session = self.session
        while True:
            message = await socket.receive()
            self._heard = True
            if message.type is WSMsgType.BINARY:
                self._run_and_flush(partial(session.receive, message.data))
                await self._readable()
                while session.has_more:
                    await asyncio.sleep(0)
                    self._run_and_flush(session.go_on)
                    await self._readable()
            elif message.type is WSMsgType.PING:
                with contextlib.suppress(ConnectionError):
                    await socket.pong(message.data)
            elif message.type is WSMsgType.TEXT:
                session.fail(CloseCode.UNSUPPORTED, "the stream accepts only binary messages")
            elif message.type is not WSMsgType.PONG:
                return  # closed, or an error for which aiohttp has sent the close code (1002, 1007, 1009)
            if session.closing is not None:
                return

    async def _readable(self) -> None:
        """Wait until the session accepts more input."""
        session = self.session
        if session.overloaded and not session.peer:  # all tenants share a peer's stream; it paces its own clients
            self._throttle()
        while session.paused and session.closing is None:
            self._reader_waiter = self._loop.create_future()
            await self._reader_waiter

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

    async def _send(self) -> None:
        try:
            await self._send_until_closed()
        except BaseException:
            self.abort()  # the reader must not wait for a client that gets no answers
            raise

    async def _send_until_closed(self) -> None:
        socket = self._socket
        session = self.session
        while True:
            if self._full is not None:
                await room(self._full)
                self._full = None
            message = session.take()
            if message is not None:
                await socket.send_bytes(message)
            elif self._ping_due:
                self._ping_due = False
                await socket.ping()
            elif session.closing is not None:
                code, reason = session.closing
                if code is not CloseCode.GOING_AWAY:
                    logger.info("stream from %s closed: %s", self._request.remote, reason)
                await socket.close(code=code, message=reason.encode())
                return
            else:
                self._sender_waiter = self._loop.create_future()
                await self._sender_waiter

    def _on_heartbeat(self) -> None:
        """Ping a silent client, or disconnect it if it ignored the previous ping."""
        self._heartbeat = self._loop.call_later(self._heartbeat_seconds, self._on_heartbeat)
        if self._heard or self.session.paused or self._request.protocol.writing_paused:
            self._heard = self._pinged = False
        elif self._pinged:
            logger.info("stream from %s closed: ping timed out", self._request.remote)
            self.abort()
        else:
            self._pinged = self._ping_due = True
            self.wake()
