"""One incoming connection: an asyncio protocol in front of aiohttp's, which adds the fast path and the timeouts.

    transport -> Connection -> FastPath           a plain single-key request, when nothing else is in flight
                            -> BoundedHandler     everything else, byte for byte

All reads and writes go through the transport, so it may be a TLS transport.

Invariant: responses leave in request order. The fast path starts only when every earlier request is answered, and
           input that arrives meanwhile is held back, with reading paused.
Invariant: what was passed to `charge_response` or `push` stays charged until the socket has taken it.
Invariant: large request headers are charged for as long as aiohttp may keep them, or refused.
Invariant: input that waits, such as pipelined requests, is charged beyond WAITING_BYTES_MAX. Reading then pauses, and
           the connection ends if the pool has no room.
Invariant: malformed HTTP gets a problem document and a closed connection, and no traceback in the log.
Invariant: a client that half-closes a plaintext connection gets the responses to its complete requests, unless the
           handler calls `close_on_eof`.
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Protocol, cast

from aiohttp import StreamReader, web

from kvstore.base.errors import CODES, Code, ShareExceeded
from kvstore.base.limits import KIB
from kvstore.server.api.http.connection_slots import OVER_SHARE, ConnectionSlots, SlotHolder
from kvstore.server.api.http.problems import problem
from kvstore.server.api.http.refusal_pace import RefusalPace
from kvstore.server.api.http.rendered import HeadEnd, rendered
from kvstore.server.api.http.request_queue import RequestQueue
from kvstore.server.api.http.request_scanner import RequestScanner, ScannedRequest
from kvstore.server.api.http.sockets import reset, stop_sending, undelivered_bytes, waiting_bytes
from kvstore.server.config.node import Phase
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import UNMETERED_BYTES, Memory, response_lane
from kvstore.server.resources.pool import Hold
from kvstore.server.resources.tls_buffers import KeptBuffers, kept_bytes

if TYPE_CHECKING:
    from kvstore.server.transport.tls import NodeTls

logger = logging.getLogger(__name__)

REQUEST_LINE_BYTES_MAX = 32 * KIB  # two percent-encoded long keys as bounds, and a cursor
WAITING_BYTES_MAX = 16 * KIB  # a larger request does not wait for a turn, because only its handler takes it from a pool
PARSED_REQUEST_BYTES = 4 * KIB  # of a pipelined request, besides its text
PARSED_REQUESTS_MAX = 32  # aiohttp leaves further ones unparsed
PUSH_BUFFER_BYTES = 8 * KIB  # of an endless response, this much may wait in the transport without being charged
OVERLOADED_STATUS = CODES[Code.OVERLOADED].http_status
_QUOTED_INPUT = re.compile(r"""(:|\bb['"]).*""", re.DOTALL)  # aiohttp quotes the bad line, which may hold a token
_RENEWAL = re.compile(rb"POST /v1/leases/[^/ ]{1,200}/[0-9]{1,19}/renew[ ?]")
_KEYSPACE = re.compile(rb"[A-Z]{3,7} /v1/[a-z]{1,20}/([^/? ]{1,200})")
_USED_KEYSPACE = re.compile(rb"[A-Z]{3,7} /v1/(?!peer/|keyspaces/)[a-z]{1,20}/([^/? ]{1,200})")  # not to administer it
_NEVER_SECONDS = 10 * 365 * 86_400.0
_NO_ROOM_FOR_HEADS = "too many requests with large headers are in progress"
_NO_ROOM_TO_WAIT = "too much input is waiting on this node"


Send = Callable[[bytes, bool], None]
"""(a whole response, whether it is OVERLOADED)"""


class FastPath(Protocol):
    """Answers simple requests without aiohttp."""

    wanted_headers: Mapping[bytes, str]
    """The only headers that `begin` sees: lower-case name -> the spelling that it gets."""

    def begin(self, message: ScannedRequest, send: Send, transport: asyncio.BaseTransport) -> bool:
        """If this returns True, `send` gets one response, possibly synchronously. Otherwise it had no effect."""


@dataclass(slots=True, kw_only=True)
class ServerState:
    """What the connections of one server share."""

    fast_path: FastPath | None
    slots: ConnectionSlots
    refusals: RefusalPace
    metrics: Metrics
    memory: Memory
    header_seconds: float
    keepalive_seconds: float
    stall_seconds: float
    linger_seconds: float
    tls: NodeTls | None = None
    request_queue: RequestQueue = field(default_factory=RequestQueue)
    connections: dict[Connection, None] = field(default_factory=dict)  # ordered, to keep simulations repeatable


class BoundedHandler(web.RequestHandler):
    """aiohttp's side of a connection."""

    front: Connection | None = None  # None unless connected, which breaks the reference cycle
    unread: StreamReader | None = None  # the body of a request that has been answered
    _malformed = False

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if self.front is not None and not resp.prepared and not self.front.may_stay_open(resp.content_length or 0):
            resp.force_close()
        result = await super().finish_response(request, resp, start_time)
        if resp.body_length > UNMETERED_BYTES and type(resp) is web.Response:
            resp.body = None  # aiohttp keeps the response until the next request, and no pool counts it
        if not request.content.at_eof():
            self.unread = request.content
            self.drop_unread()
        if self.front is not None:
            self.front.response_sent(overloaded=resp.status == OVERLOADED_STATUS, keep_alive=bool(resp.keep_alive))
            if self._malformed and self.front.linger():
                self.transport = None  # or aiohttp would close it now
        return result

    def drop_unread(self) -> None:
        """aiohttp would keep the end of an unread body until the next request, and no pool counts it."""
        if (body := self.unread) is not None and body.is_eof():
            self.unread = None
            if body.exception() is None:
                body.read_nowait()

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Called whenever a handler has read a part of its body."""
        super().resume_reading(resume_parser)
        if self.front is not None:
            self.front.stay_paused()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer what aiohttp could not parse. The middleware deals with errors of request handlers."""
        if status >= 500:
            return super().handle_error(request, status, exc, message)
        text = " ".join(_QUOTED_INPUT.sub("", message or "").split())[:200] or "malformed HTTP"
        logger.info("malformed request from %s: %s", request.remote, text)
        response = problem(CODES[Code.INVALID], text, status=status)
        response.force_close()
        self._malformed = True
        if self.front is not None:
            self.front.state.metrics.count_http(
                method="other", route="malformed", status=status, code=Code.INVALID.name, seconds=None
            )
        return response


def _connection_of(request: web.BaseRequest) -> Connection | None:
    """None once the client has left, and under a server that is not ours."""
    return handler.front if isinstance(handler := request.protocol, BoundedHandler) else None


def close_on_eof(request: web.BaseRequest) -> None:
    """For a request that can last indefinitely. A half-close looks the same as a client that has gone."""
    if (connection := _connection_of(request)) is not None:
        connection.close_on_eof()


@asynccontextmanager
async def until_eof(request: web.BaseRequest) -> AsyncIterator[None]:
    """For a wait that may end early: it does, without an error, once the client has left or half-closed."""
    if (connection := _connection_of(request)) is None:
        yield
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(0 if connection.half_closed else None) as connection.wait:
            try:
                yield
            finally:
                connection.wait = None


def is_over_limit(request: web.BaseRequest) -> bool:
    """Whether the request came in on a reserved slot, because clients have taken all of theirs."""
    return (connection := _connection_of(request)) is not None and not connection.has_client_slot


def claim_share(request: web.BaseRequest, keyspace: str) -> bool:
    """For a request whose path names no keyspace. After False, the connection closes behind the response."""
    if (connection := _connection_of(request)) is None or connection.state.slots.claim_share(connection.slot, keyspace):
        return True
    connection.drain()
    return False


def keep_buffers(request: web.BaseRequest, close: Callable[[], None]) -> KeptBuffers | None:
    """For a stream, which reports its large reads and writes to the result. None without TLS."""
    return None if (connection := _connection_of(request)) is None else connection.keep_buffers(close)


def disconnect(request: web.BaseRequest, reason: str) -> None:
    if (connection := _connection_of(request)) is not None:
        connection.disconnect(reason)


def charge_response(transport: asyncio.BaseTransport | None, keyspace: str, size: int, *, read: bool) -> None:
    """Take the memory for a response that is about to be written. Raises NoRoom, but only for a `read`."""
    if size <= UNMETERED_BYTES or transport is None or transport.is_closing():
        return
    if isinstance(connection := transport.get_protocol(), Connection):
        unsent = connection.unsent
        if read:
            connection.state.memory.reads.require(keyspace, 2 * size, response_lane(size))
        unsent.move(keyspace)
        unsent.resize(unsent.amount + 2 * size)  # the transport may copy it
        if keyspace and not read:
            connection.state.memory.stalled.make_room(unsent)


async def read_again[T](
    transport: asyncio.BaseTransport | None, keyspace: str, size: int, seconds: float, read: Callable[[], Awaitable[T]]
) -> T:
    """After NoRoom from `charge_response`, which `read` calls too. Raises ShareExceeded after `seconds`."""
    if (
        transport is None
        or transport.is_closing()
        or not isinstance(connection := transport.get_protocol(), Connection)
    ):
        raise ShareExceeded("the client has left")
    return await connection.state.memory.reads.again(keyspace, size, seconds, read)


async def push(request: web.BaseRequest, response: web.StreamResponse, keyspace: str, data: bytes, held: int) -> None:
    """Write a part of an endless response. `held` is the other memory that the caller keeps until that is done."""
    if (connection := _connection_of(request)) is None:
        return await response.write(data)
    connection.charge_push(keyspace, 2 * len(data) + held)  # the transport may copy it
    if connection.kept is not None:
        connection.kept.on_write(len(data))
    try:
        return await response.write(data)
    finally:
        connection.release_sent()


def _queue_for(data: bytes) -> tuple[bytes, bool]:
    """Each keyspace has a queue, and another for its renewals. Monitoring and administration share one."""
    named = _KEYSPACE.match(data)
    return named[1] if named else b"", _RENEWAL.match(data) is not None


class Connection(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(
        self, server: web.Server, state: ServerState, *, slot: SlotHolder | None = None, has_client_slot: bool = False
    ) -> None:
        """Pass `slot` if the connection was registered with `state.slots` before it had a transport."""
        self.state = state
        self.has_client_slot = has_client_slot
        self.plaintext_refused = False
        self.unsent = Hold(state.memory.responses, "")
        self._heads = Hold(state.memory.requests, "")
        self._tls_buffers = Hold(state.memory.tls_buffers, "")
        self._read_max = self._written_max = 0  # the most at once
        self._encrypted = False
        self.kept: KeptBuffers | None = None  # once a TLS connection carries an endless response or a stream
        self._slot = slot
        self._loop = asyncio.get_running_loop()
        self._handler = BoundedHandler(
            server,
            loop=self._loop,
            access_log=None,  # type: ignore[arg-type]  # the documented way to turn it off
            keepalive_timeout=_NEVER_SECONDS,  # aiohttp does not see fast-path requests; see _check_idle
            lingering_time=state.linger_seconds,
            max_line_size=REQUEST_LINE_BYTES_MAX,
            read_bufsize=UNMETERED_BYTES // 2,  # it stops reading at twice that, until a handler has room for the body
            auto_decompress=False,
        )
        self._scanner = RequestScanner({} if state.fast_path is None else state.fast_path.wanted_headers)
        self._answered = 0
        self._answered_at = 0.0
        self._in_fast_path = False
        self._in_handler = False
        self._last_response_sent = False
        self._draining = False
        self._lingering = False
        self.half_closed = False
        self._closes_on_eof = False
        self._pushes = False
        self._has_share = False
        self.wait: asyncio.Timeout | None = None  # see `until_eof`
        self._pipelined_bytes = 0  # given to aiohttp since a request has waited behind another
        self._waiting = Hold(state.memory.requests, "")
        self._held = b""
        self._idle_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None  # set while the write buffer is full
        self._pace_timer: asyncio.TimerHandle | None = None  # set while input is held back after OVERLOADED
        self._renewed_while_paced = False
        self._awaits_turn = False  # for the request that begins in `_held`

    @property
    def slot(self) -> SlotHolder:
        return self._slot or self.transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.state.connections[self] = None
        self._handler.front = self
        self._handler.connection_made(transport)
        self._check_idle_in(min(self.state.header_seconds, self.state.keepalive_seconds))
        if self._slot is None:
            self.has_client_slot = self.state.slots.accept(self.transport)
        if self.state.tls is not None:
            self._encrypted = transport.get_extra_info("ssl_object") is not None
            self.plaintext_refused = self.state.tls.mode is Phase.REQUIRE and not self._encrypted

    def connection_lost(self, exc: Exception | None) -> None:
        if self._handler.front is None:  # a TLS handshake failed before connection_made
            return
        for timer in (self._idle_timer, self._stall_timer, self._pace_timer):
            if timer is not None:
                timer.cancel()
        del self.state.connections[self]
        self._end_wait()
        self._waiting.release()
        self._heads.release()
        self._tls_buffers.release()
        if self.kept is not None:
            self.kept.release()
        self.unsent.release()
        self.state.memory.stalled.discard(self.unsent)
        self.state.slots.release(self.slot)
        self._handler.front = None
        self._handler.connection_lost(exc)

    def drain(self) -> None:
        """Close after the request in flight, or now if there is none. A WebSocket counts as one long request."""
        self._draining = True
        if not self._in_handler and not self._in_fast_path:
            self._handler.close()
            if (self._lingering or self._scanner.begun <= self._answered) and not self.transport.is_closing():
                self.transport.close()

    def linger(self) -> bool:
        """Discard input until the client closes, or for `linger_seconds`. Return False if it is too late for that."""
        if self._draining or self.half_closed or self.transport.is_closing():
            return False
        self._lingering, self._held = True, b""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = self._loop.call_later(self.state.linger_seconds, self.slot.abort)
        stop_sending(self.transport)
        return True

    def eof_received(self) -> bool:
        """Return whether the connection stays open. asyncio cannot keep a TLS connection half open."""
        self._begin_waiting()  # the result depends on the requests that were received
        self.half_closed = True
        self._end_wait()
        return self._answered < self._scanner.complete and not (
            self._encrypted or self._closes_on_eof or self._last_response_sent
        )

    def _end_wait(self) -> None:
        if self.wait is not None and not self.wait.expired():
            self.wait.reschedule(0)

    def close_on_eof(self) -> None:
        self._closes_on_eof = True
        if self.half_closed and not self.transport.is_closing():
            self.transport.close()

    # -- requests

    def data_received(self, data: bytes) -> None:
        if self._lingering:
            return
        if self._encrypted:
            self._read_max = max(self._read_max, len(data))
        is_busy = self._in_fast_path or self._held or (self._pipelined_bytes and self._waiting.amount)
        if is_busy or (self._pace_timer is not None and not self._skips_pacing(data)):
            self._held += data
            self.transport.pause_reading()
            self._charge_waiting()
        elif self._scanner.begun > self._answered or self.state.request_queue.admit() or len(data) > WAITING_BYTES_MAX:
            self._dispatch(data)
        else:
            self._held, self._awaits_turn = data, True
            self.state.request_queue.wait(_queue_for(data), self._begin_waiting)

    def _begin_waiting(self) -> None:
        if self._awaits_turn and self._held and not self.transport.is_closing():
            data, self._held, self._awaits_turn = self._held, b"", False
            self._waiting.release()
            self.transport.resume_reading()
            try:
                self._dispatch(data)
            except Exception:  # as the transport would, so that other connections keep their turns
                logger.exception("a request from %s failed", self.transport.get_extra_info("peername"))
                self.transport.abort()

    def _dispatch(self, data: bytes) -> None:
        if not self._has_share and self._scanner.begun == self._answered and (named := _USED_KEYSPACE.match(data)):
            self._waiting.move(keyspace := named[1].decode("latin-1"))
            self._has_share = self.state.slots.claim_share(self.slot, keyspace)
            if not self._has_share:
                self._refuse_head(OVER_SHARE)
                return
        request = self._scanner.feed(data)
        fast_path = self.state.fast_path
        if (
            request is not None
            and fast_path is not None
            and self._scanner.begun == self._answered + 1
            and self.has_client_slot
            and self._stall_timer is None
            and not (self._draining or self._last_response_sent or self.plaintext_refused)
        ):
            self._in_fast_path = True  # before `begin`, which may answer at once
            if fast_path.begin(request, self._send, self.transport):
                return
            self._in_fast_path = False
        if self._scanner.begun > self._answered + 1:
            self._pipelined_bytes += len(data)
            if not self._charge_waiting():
                return
        if not self._scanner.large_heads or self._charge_heads():
            self._handler.data_received(data)
            self._handler.drop_unread()
        else:
            self._refuse_head(_NO_ROOM_FOR_HEADS)

    def stay_paused(self) -> None:
        """Held input must not grow because aiohttp has room."""
        if self._held and not self.transport.is_closing():
            self.transport.pause_reading()

    def _charge_waiting(self) -> bool:
        """False if there is no room, which ends the connection."""
        size, charged = len(self._held), self._waiting
        if (behind := self._scanner.begun - self._answered - 1) > 0:
            size += self._pipelined_bytes + PARSED_REQUEST_BYTES * min(behind, PARSED_REQUESTS_MAX)
        else:
            self._pipelined_bytes = 0
        if size <= WAITING_BYTES_MAX:
            charged.release()
        elif size <= charged.amount or charged.pool.admit(charged.keyspace, size - charged.amount) is not None:
            charged.resize(size)
        else:
            charged.release()
            self._held = b""
            if self._scanner.begun == self._answered:
                self._refuse_head(_NO_ROOM_TO_WAIT)
            else:  # the client would take a refusal for the response to an earlier request
                self.disconnect(_NO_ROOM_TO_WAIT)
            return False
        return True

    def _charge_heads(self) -> bool:
        """False if there is no room. aiohttp keeps headers as bytes and as text, until the next request."""
        heads, held = self._scanner.large_heads, self._heads
        for number in [number for number in heads if number < self._answered]:
            del heads[number]
        size = 2 * sum(heads.values())
        if size > held.amount and held.pool.admit(held.keyspace, size - held.amount) is None:
            return False
        held.resize(size)
        return True

    def _refuse_head(self, reason: str) -> None:
        if not (self._in_handler or self._scanner.begun > self._answered + 1):
            response = problem(CODES[Code.OVERLOADED], reason, headers={"Connection": "close"})
            refused = rendered(response)
            self.transport.write(refused.head + HeadEnd().now() + refused.body)
            if self.linger():
                return
        self.disconnect(reason)

    def _skips_pacing(self, data: bytes) -> bool:
        """A renewal does not wait for the refusal of an earlier request. Only one passes in each wait, so refused
        renewals are paced too."""
        if self._renewed_while_paced or not _RENEWAL.match(data):
            return False
        self._renewed_while_paced = True
        return True

    def _send(self, response: bytes, overloaded: bool) -> None:
        if self.transport.is_closing():
            return
        if not self._encrypted or self.may_stay_open(len(response)):
            self.transport.write(response)
        else:
            self.transport.write(response.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
            self._draining = True
        self.response_sent(overloaded=overloaded, keep_alive=not self._draining)

    def may_stay_open(self, response_bytes: int) -> bool:
        """Whether there is room for what a TLS connection would keep after this response: its buffers never shrink."""
        if not self._encrypted:
            return True
        self._written_max = max(self._written_max, response_bytes)
        size, held = kept_bytes(self._read_max, self._written_max), self._tls_buffers
        if size > max(held.amount, UNMETERED_BYTES):
            if not held.pool.fits(size - held.amount):
                return False
            held.resize(size)
        return True

    def handler_started(self) -> None:
        self._in_handler = True

    def response_sent(self, *, overloaded: bool, keep_alive: bool) -> None:
        self._in_fast_path = self._in_handler = self._closes_on_eof = False
        self._last_response_sent = not keep_alive
        self._answered += 1
        if self._pipelined_bytes:
            self._charge_waiting()  # which can only shrink
        if self.unsent.amount:
            self.release_sent()
        self._answered_at = now = self._loop.time()
        if self.half_closed and self._answered >= self._scanner.complete and not self.transport.is_closing():
            self.transport.close()
        elif self._draining:
            self.drain()
        elif overloaded and (until := self.state.refusals.reserve(now)) > now and self._pace_timer is None:
            self._pace_timer = self._loop.call_at(until, self._end_pacing)
        elif self._held:
            self._loop.call_soon(self._release_held)  # not from inside the replica's callback

    def charge_push(self, keyspace: str, size: int) -> None:
        if not self._pushes:
            self._pushes = True
            self.transport.set_write_buffer_limits(PUSH_BUFFER_BYTES)
            self.keep_buffers(self._recycle)
        self.unsent.move(keyspace)
        self.unsent.resize(self.unsent.amount + size)
        self.state.memory.stalled.make_room(self.unsent)
        if self._stall_timer is not None:
            self.state.memory.stalled.add(self.unsent, self.disconnect)

    def keep_buffers(self, close: Callable[[], None]) -> KeptBuffers | None:
        if self.kept is not None:
            self.kept.release()
        if self._encrypted:
            self.kept = KeptBuffers(self.state.memory.lasting_tls, close)
        return self.kept

    def _recycle(self) -> None:
        """Only an endless response is interrupted."""
        if self.transport.is_closing():
            return
        if self._closes_on_eof:
            self.disconnect("this node needs the memory of its TLS buffers")
        else:
            self.state.metrics.connections_cut += 1
            self.drain()

    def release_sent(self) -> None:
        if self._stall_timer is None:
            self.unsent.release()

    def _end_pacing(self) -> None:
        self._pace_timer, self._renewed_while_paced = None, False
        self._release_held()

    def _release_held(self) -> None:
        if self._held and not (self._awaits_turn or self.transport.is_closing()):
            data, self._held = self._held, b""
            self.transport.resume_reading()  # first, so that a pause caused by `data` stays in force
            self.data_received(data)
            if self._waiting.amount:
                self._charge_waiting()

    # -- timeouts

    def _check_idle_in(self, seconds: float) -> None:
        self._idle_timer = self._loop.call_later(seconds, self._check_idle)

    def _in_tls_shutdown(self) -> bool:
        """asyncio's TLS transport may be unusable once closed, so only the slot can end the connection then."""
        return self._encrypted and self.transport.is_closing()

    def _check_idle(self) -> None:
        if self._in_tls_shutdown():
            self._idle_timer = self._loop.call_later(self.state.stall_seconds, self.slot.abort)
        elif self._in_handler or self._in_fast_path:
            self._check_idle_in(self.state.keepalive_seconds)
        elif self._awaits_turn:
            self._check_idle_in(self.state.header_seconds)
        elif self._answered == 0:
            self.disconnect("timed out waiting for request headers")
        elif (left := self._answered_at + self.state.keepalive_seconds - self._loop.time()) > 0.001:
            self._check_idle_in(left)
        else:
            self._handler.force_close()
            if self._encrypted:
                self._check_idle_in(0)  # bounds the shutdown

    def pause_writing(self) -> None:
        self._handler.pause_writing()
        if self.unsent.amount:
            self.state.memory.stalled.add(self.unsent, self.disconnect)
            self.state.memory.stalled.watch(self.unsent, self.disconnect, partial(undelivered_bytes, self.transport))
        self._watch_stall()

    def resume_writing(self) -> None:
        self.unsent.release()
        self.state.memory.stalled.discard(self.unsent)
        self._handler.resume_writing()
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def _watch_stall(self) -> None:
        waiting = waiting_bytes(self.transport)
        self._stall_timer = self._loop.call_later(self.state.stall_seconds, self._check_stall, waiting)

    def _check_stall(self, waiting_before: int) -> None:
        """Disconnect a client that has read nothing since the last check. A slow one may continue."""
        if self._in_tls_shutdown():
            return
        if waiting_bytes(self.transport) >= waiting_before:
            self.disconnect("the client stopped reading")
        else:
            self._watch_stall()

    def disconnect(self, reason: str) -> None:
        self.state.metrics.connections_cut += 1
        logger.info("connection from %s closed: %s", self.transport.get_extra_info("peername"), reason)
        reset(self.transport)
