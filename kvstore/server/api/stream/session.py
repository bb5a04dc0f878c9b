"""The client stream protocol, without I/O (docs/internals/protocol.md).

A driver (stream/socket or a simulated network) passes messages to `receive` while it `has_room`, calls
`process_backlog` while it `has_more` and is not `paused`, and sends what `take` returns. The session calls `wake` when
it has output, sets `closing` or is no longer paused. Replies accumulate between calls to `take`, so one loop iteration
produces one message. The hot path creates no task, future or closure per frame.

Invariant: each request, apart from watch frames, gets exactly one final reply unless the connection ends first.
Invariant: at most 2 * CLIENT_FRAMES_MAX requests are unanswered, and at most 2 * CLIENT_OUT_BYTES_MAX plus one reply is
           buffered. Input pauses at half of either limit. Above half the buffer reads are rejected, and a full buffer
           closes the connection.
Invariant: replies beyond UNMETERED_BYTES are charged to a pool until the socket has taken them. While it is full, large
           reads are rejected, and a client with such replies is not read.
Invariant: an ordinary request that has waited too long in the backlog is refused, and has no effect.
Invariant: at most one request waits for a route change, and it blocks no others.
Invariant: bad input never raises. It gets one Refused with id 0, and the connection closes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from enum import IntEnum

from kvstore.base.errors import CODES, ERRORS, Code, Invalid, KVError, Overloaded
from kvstore.base.limits import (
    CLIENT_FRAMES_MAX,
    CLIENT_OUT_BYTES_MAX,
    COST_BYTES,
    ETCD_REQUEST_BYTES_MAX,
    FRAME_OPERATIONS_MAX,
    ROUTES_WAIT_MS_MAX,
    SCAN_BYTES_MAX,
    STREAM_PROTOCOL,
    STREAM_REPLY_BYTES_MAX,
    Limits,
)
from kvstore.operations import Failure, Found, Mismatch, Page, Result, array_length
from kvstore.server.api.stream.backlog import WAIT_MS_MAX, WaitingInput, is_late, separate_urgent
from kvstore.server.api.stream.watches import StreamWatches
from kvstore.server.metrics import Metrics
from kvstore.server.resources.memory import UNMETERED_BYTES, Memory, response_lane
from kvstore.server.resources.pool import Hold
from kvstore.server.resources.waiting_reads import UNREAD_REPLIES
from kvstore.server.service.protocol import DataService
from kvstore.server.state.reader import REPLY_TOO_LARGE
from kvstore.wire.stream import (
    DRAINED,
    HANDED_BACK,
    Cancel,
    Credit,
    GetRoutes,
    Gets,
    Hello,
    Mutate,
    Ping,
    Poll,
    Pong,
    Read,
    Refused,
    Reply,
    Request,
    Results,
    Routes,
    Watch,
    Welcome,
    Writes,
    Written,
    decode_requests,
    encode,
)

FRAMES_PER_MESSAGE_MAX = CLIENT_FRAMES_MAX  # bounds one synchronous step; 4 MiB could hold a million pings
SMALL_MESSAGE_BYTES = 4 << 10  # decoded on arrival, however busy the node or the stream is
_REPLY_BYTES_MAX = STREAM_REPLY_BYTES_MAX - 5  # less the array header around the replies
_STOPPING = (Code.UNAVAILABLE, "the node is stopping; try another node")
_TOO_LARGE = Failure(int(Code.TOO_LARGE), "executed, but the reply is too large", definite=False)
_CODE_NAMES = {int(code): code.name for code in Code}


class CloseCode(IntEnum):
    """WebSocket close codes (RFC 6455, 7.4.1) as this protocol uses them."""

    GOING_AWAY = 1001  # the node stops
    PROTOCOL_ERROR = 1002  # malformed, no Hello first, another protocol version
    UNSUPPORTED = 1003  # a text message
    TOO_SLOW = 1008  # the client does not read its answers
    TOO_BIG = 1009  # a message over request_bytes_max
    UNAUTHENTICATED = 4401  # the credentials were revoked or have expired


def _never() -> bool:
    return False


class StreamSession:
    """One connection of one client."""

    __slots__ = (
        "_backlog",
        "_cluster",
        "_denial",
        "_discarded_bytes",
        "_draining",
        "_greeted",
        "_limits",
        "_metrics",
        "_node",
        "_now",
        "_out",
        "_out_bytes",
        "_service",
        "_stalled",
        "_unanswered",
        "_unsent",
        "_wake",
        "_watch",
        "_watches",
        "client",
        "closed",
        "closing",
        "keyspace",
        "overloaded",
        "peer",
        "throttled",
    )

    def __init__(
        self,
        service: DataService,
        *,
        limits: Limits,
        metrics: Metrics,
        node: str,
        cluster: str,
        wake: Callable[[], None],
        now: Callable[[], float] = float,
        memory: Memory | None = None,
    ) -> None:
        """`now` times the backlog, in seconds. By default no time passes."""
        self._now = now
        self._service = service
        self._limits = limits
        self._metrics = metrics
        self._node = node
        self._cluster = cluster
        self._wake = wake
        self._greeted = False
        self._draining = False
        self._denial: tuple[Code, str] | None = None  # why it drains, unless the node is stopping
        self._unanswered = 0  # requests handed to the router
        self._watch: tuple[GetRoutes, Callable[[], None]] | None = None  # the waiting request and its canceller
        self._watches: StreamWatches | None = None  # created by the first watch
        memory = memory or Memory()
        self._backlog = WaitingInput(memory.requests)
        self._unsent = Hold(memory.responses, 0)  # `_out`, and the last message that was taken
        self._stalled = memory.stalled
        self._out: list[bytes] = []  # encoded replies, not taken yet
        self._out_bytes = 0
        self._discarded_bytes = 0  # at least this much was read for oversized replies since the last `take`
        self.client = ""  # the name from Hello
        self.closing: tuple[CloseCode, str] | None = None  # close after sending the buffered replies
        self.closed = False  # the connection is gone
        self.keyspace: int | str = 0  # named by recent input; only selects whose turn and share the stream takes
        self.overloaded = False  # set by an OVERLOADED reply; the driver clears it
        self.peer = False  # another node forwards requests on this stream
        self.throttled = False  # paused by the driver (refusal_pace)

    @property
    def paused(self) -> bool:
        """Whether the driver must call neither `receive` nor `process_backlog` now."""
        if self._unsent.amount and not self.peer and not self._unsent.pool.allows(self._unsent.keyspace):
            return True
        return self.throttled or self._unanswered >= CLIENT_FRAMES_MAX or self._out_bytes >= CLIENT_OUT_BYTES_MAX

    @property
    def has_room(self) -> bool:
        return not (self.paused or self._backlog.is_full(peer=self.peer))

    @property
    def unanswered(self) -> int:
        return self._unanswered

    @property
    def out_bytes(self) -> int:
        return self._out_bytes

    # -- from the driver

    def receive(self, message: bytes, used_up: Callable[[], bool] = _never, *, busy: bool = False) -> None:
        """Dispatch a message from the client until the time is `used_up`. If `busy`, a large one waits unread."""
        if self.closing is not None or self.closed:
            return
        self._metrics.stream_bytes_received += len(message)
        backlog = self._backlog
        if len(message) > SMALL_MESSAGE_BYTES and (busy or backlog) and not self.peer:
            backlog.add_message(message, self._now())
        elif backlog:
            if others := self._let_urgent_pass(self._decode(message)):
                backlog.add_message(encode(others), self._now())
        else:
            frames = self._decode(message)
            if len(frames) > 1:
                backlog.frames.extend(frames)
                self._dispatch(self._due(used_up))
                if backlog.frames:
                    backlog.arrived = self._now()
                    self._keep(list(backlog.frames))
            else:
                self._dispatch(frames)

    @property
    def has_more(self) -> bool:
        """Whether the driver must call `process_backlog`, in a later iteration."""
        return bool(self._backlog)

    def process_backlog(self, used_up: Callable[[], bool] = _never, *, overdue: bool = False) -> None:
        """Dispatch or refuse the backlog until the time is `used_up`; with `overdue`, only what has waited too long."""
        backlog, now = self._backlog, self._now()
        while backlog and self.closing is None:
            waited_ms = int((now - backlog.oldest) * 1_000)
            if overdue and waited_ms < WAIT_MS_MAX:
                break
            if not backlog.frames:
                self._keep(self._decode(backlog.pop_message()))
            if backlog.frames:
                self._service.waited_ms = waited_ms
                try:
                    self._dispatch(self._timely(self._due(used_up), waited_ms))
                finally:
                    self._service.waited_ms = 0
            if self.paused or used_up():
                break
        if self.closing is not None:
            backlog.clear()
        elif self._draining:
            self._close_if_idle()

    def _keep(self, frames: list[Request]) -> None:
        """Make the frames the head of the backlog."""
        self._backlog.frames = deque(self._let_urgent_pass(frames))
        if self.closing is not None:
            self._backlog.clear()
        elif frames and isinstance(keyspace := getattr(frames[-1], "keyspace", None), int):
            self.keyspace = keyspace
            self._backlog.held.move(keyspace)

    def _timely(self, frames: Iterable[Request], waited_ms: int) -> Iterator[Request]:
        """Refuses the frames that have waited too long, and shortens the timeouts of the others."""
        known: set[int] | None = None
        for frame in frames:
            if isinstance(frame, Mutate | Read | Writes | Gets) and self._greeted:
                if is_late(frame, waited_ms):
                    self._metrics.count_stream(_kind_of(frame), Code.OVERLOADED.name)
                    self._refuse(frame.id, Code.OVERLOADED, "too many requests are waiting on this node")
                    known = known or set(self._service.routes()[1].values())
                    if frame.keyspace in known:
                        self._metrics.keyspace_shed[frame.keyspace] += _estimated_cost(frame)
                    continue
                if not isinstance(frame, Gets):
                    frame.timeout_ms = max(frame.timeout_ms - waited_ms, min(frame.timeout_ms, 1))
            yield frame

    def _decode(self, message: bytes) -> list[Request]:
        """The frames. A malformed message has none, and ends the session."""
        try:
            if len(message) > FRAMES_PER_MESSAGE_MAX and array_length(message) > FRAMES_PER_MESSAGE_MAX:
                raise Invalid(f"a message may contain at most {FRAMES_PER_MESSAGE_MAX} frames")
            return decode_requests(message)
        except Invalid as error:
            self.fail(CloseCode.PROTOCOL_ERROR, error.message)
            return []

    def _due(self, used_up: Callable[[], bool]) -> Iterator[Request]:
        """Takes at least one frame from the backlog."""
        frames = self._backlog.frames
        yield frames.popleft()
        while frames and not used_up():
            yield frames.popleft()

    def _let_urgent_pass(self, frames: list[Request]) -> list[Request]:
        """Dispatch the urgent ones among frames that must wait, and return the others."""
        if not self._greeted or self.closing is not None:
            return frames
        urgent, others = separate_urgent(frames, peer=self.peer)
        self._dispatch(urgent)
        return others

    def _dispatch(self, frames: Iterable[Request]) -> None:
        service = self._service
        reads = writes = False
        for frame in frames:
            kind = type(frame)
            if not self._greeted or self._draining:
                self._on_handshake_or_drain(frame)
                if self.closing is not None:
                    return
            elif self._out_bytes + self._discarded_bytes > CLIENT_OUT_BYTES_MAX and isinstance(frame, Read | Gets):
                # Stale and lease reads run in this loop, so one message could otherwise load gigabytes.
                self._metrics.count_stream("read", Code.OVERLOADED.name)
                self._push(self._no_room(frame.id, "the client has too many unread replies"))
            elif kind is Gets and service.node_frames:
                self._unanswered += 1
                reads, self.keyspace = True, frame.keyspace  # type: ignore[union-attr]
                service.get_keys(frame, self._on_gets)  # type: ignore[arg-type]
            elif kind is Writes and service.node_frames:
                self._unanswered += 1
                writes = True
                service.write_keys(frame, self._on_written)  # type: ignore[arg-type]
            elif kind is Mutate:
                self._unanswered += 1
                writes = True
                service.mutate(frame, self._on_mutated)  # type: ignore[arg-type]  # narrowed by type()
            elif kind is Read:
                self._unanswered += 1
                reads, self.keyspace = True, frame.keyspace  # type: ignore[union-attr]
                service.read(frame, self._on_read)  # type: ignore[arg-type]
            else:
                self._on_control(frame)
                if self.closing is not None:
                    break
        if reads:
            service.begin_reads()
        if writes:
            service.begin_writes()

    def on_stalled(self, disconnect: Callable[[str], None], undelivered: Callable[[], int]) -> None:
        """The socket takes no more, until the driver calls `take` again."""
        if not (self.peer or self.closed):
            self._unsent.move(self.keyspace)
            self._unsent.resize(max(self._unsent.amount, 2 * UNMETERED_BYTES))  # in the transport, and in `_out`
            self._stalled.add(self._unsent, disconnect)
            self._stalled.watch(self._unsent, disconnect, undelivered)
            self._stalled.make_room(self._unsent)

    def take(self) -> bytes | None:
        """The next message, with as many buffered replies as fit, or None if there are none."""
        out = self._out
        if self._unsent.amount:
            self._stalled.discard(self._unsent)
        if not out:
            if self._unsent.amount:
                self._unsent.release()
                self._wake()
            if self._watches is not None:
                self._watches.on_drained()
            return None
        self._discarded_bytes = 0
        if self._unsent.amount:
            self._unsent.resize(self._out_bytes)
        was_full = self._out_bytes >= CLIENT_OUT_BYTES_MAX
        if self._out_bytes <= _REPLY_BYTES_MAX:
            self._out = []
            size = self._out_bytes
        else:
            count = size = 0
            for data in out:
                if size + len(data) > _REPLY_BYTES_MAX and count:
                    break
                count += 1
                size += len(data)
            self._out = out[count:]
            out = out[:count]
        self._out_bytes -= size
        message = b"\x91" + out[0] if len(out) == 1 else b"".join((array_header(len(out)), *out))
        self._metrics.stream_bytes_sent += len(message)
        if self._watches is not None:
            self._watches.on_sent()
        if self._out or (was_full and not self.paused):
            self._wake()
        return message

    def drain(self) -> None:
        """Begin shutdown: reject new requests, finish those in flight, then close."""
        self._draining = True
        if self._watches is not None:
            code, message = self._denial or _STOPPING
            self._watches.close(ERRORS[code](message))
        self._end_watch()
        self._close_if_idle()

    def deny(self, error: KVError) -> None:
        """Drain because the credentials are no longer valid. Writes in flight still get their true outcome."""
        self._denial = (error.code, error.message)
        self.drain()

    def lost(self) -> None:
        """Mark the connection as closed. Later replies are dropped."""
        self.closed = True
        if self._watches is not None:
            self._watches.lost()
            self._watches = None
        if self._watch is not None:
            self._watch[1]()
            self._watch = None
        self._backlog.clear()
        self._out.clear()
        self._unsent.release()
        self._stalled.discard(self._unsent)
        self._out_bytes = 0
        self._wake = _ignore  # break the reference cycle

    def fail(self, code: CloseCode, reason: str) -> None:
        """Report a protocol violation to the client, and close."""
        if self.closing is not None or self.closed:
            return
        self._metrics.stream_malformed += 1
        self._refuse(0, Code.INVALID, reason)
        self._close(code, reason)

    # -- frames

    def _on_handshake_or_drain(self, frame: Request) -> None:
        """Handle a frame before the handshake or during shutdown."""
        if self._greeted:
            if isinstance(frame, Mutate | Read | Gets | Writes | Watch):
                code, message = self._denial or _STOPPING
                self._metrics.count_stream(_kind_of(frame), code.name)
                self._refuse(frame.id, code, message)
            else:
                self._on_control(frame)
            return
        if type(frame) is not Hello:
            self.fail(CloseCode.PROTOCOL_ERROR, "the first frame must be Hello")
        elif frame.protocol != STREAM_PROTOCOL:
            self.fail(CloseCode.PROTOCOL_ERROR, f"this node speaks protocol {STREAM_PROTOCOL}, not {frame.protocol}")
        else:
            self._greeted = True
            self.client = frame.client[:128]
            stamp, limits = self._service.stamp_ms(), asdict(self._limits)
            welcome = Welcome(STREAM_PROTOCOL, self._node, self._cluster, stamp, limits, forwards=True, history=True)
            welcome.node_frames = self._service.node_frames
            self._push(welcome)

    def _on_control(self, frame: Request) -> None:
        """Handle any frame but Mutate and Read."""
        if type(frame) is Ping:
            self._push(Pong(frame.id, self._service.stamp_ms()))
        elif type(frame) is GetRoutes:
            self._on_get_routes(frame)
        elif type(frame) is Poll:
            self._unanswered += 1
            self._service.poll(frame, self._on_read)
        elif isinstance(frame, Watch | Credit | Cancel):
            if self._watches is None:
                self._watches = StreamWatches(self._service, self._push_unasked, lambda: self._out_bytes)
            if type(frame) is Watch and frame.id in self._watches:
                self.fail(CloseCode.PROTOCOL_ERROR, "the id belongs to an open watch")
            else:
                self._watches.receive(frame)
                if type(frame) is Watch and frame.id in self._watches:
                    self.keyspace = frame.keyspace
        elif isinstance(frame, Gets | Writes):
            self._refuse(frame.id, Code.INVALID, "Gets and Writes are not offered on this connection")
        else:
            self.fail(CloseCode.PROTOCOL_ERROR, "Hello may be sent only once")

    # -- routes

    def _on_get_routes(self, frame: GetRoutes) -> None:
        if self._out_bytes > CLIENT_OUT_BYTES_MAX:  # a message may hold thousands of these, and an answer megabytes
            self._metrics.count_stream("routes", Code.OVERLOADED.name)
            self._refuse(frame.id, Code.OVERLOADED, "the client has too many unread replies")
            return
        if (routes := self._routes_or_refuse(frame)) is None:
            return
        if frame.wait_ms <= 0 or routes.version != frame.version or self._draining:
            self._push_routes(frame, routes)
            return
        self._end_watch()
        seconds = min(frame.wait_ms, ROUTES_WAIT_MS_MAX) / 1_000
        try:
            cancel = self._service.watch_routes(frame.version, self._on_watched, seconds=seconds)
        except Overloaded as error:
            self._metrics.count_stream("routes", error.code.name)
            self._push(self._refusal(frame.id, error.code, error.message))
            return
        self._watch = (frame, cancel)

    def _on_watched(self) -> None:
        assert self._watch is not None
        frame, _ = self._watch
        self._watch = None
        if (routes := self._routes_or_refuse(frame)) is not None:
            self._push_routes(frame, routes)

    def _routes_or_refuse(self, frame: GetRoutes) -> Routes | None:
        try:
            return self._service.routing(frame.version)
        except KVError as error:
            self._metrics.count_stream("routes", error.code.name)
            self._refuse(frame.id, error.code, error.message)
            return None

    def _end_watch(self) -> None:
        """Complete the waiting GetRoutes now."""
        if self._watch is not None:
            self._watch[1]()
            self._on_watched()

    def _push_routes(self, frame: GetRoutes, routes: Routes) -> None:
        routes.id = frame.id
        data = encode(routes)
        code = Code.TOO_LARGE if len(data) > _REPLY_BYTES_MAX else None
        self._metrics.count_stream("routes", code.name if code else "OK")
        self._push_encoded(data if code is None else encode(self._refusal(frame.id, code, "too many shards")))

    # -- answers from the router

    def _on_mutated(self, reply: Results | Refused) -> None:
        data = encode(reply)
        if len(data) > _REPLY_BYTES_MAX:  # values that failed conditions or batched gets carry
            data = encode(self._refusal(reply.id, Code.TOO_LARGE, _TOO_LARGE.message, definite=False))
        self._answer("mutate", reply, data)

    def _on_written(self, reply: Written | Refused, last: bool) -> None:
        data = encode(reply)
        if len(data) > _REPLY_BYTES_MAX and isinstance(reply, Written):
            reply.results = [_TOO_LARGE if isinstance(one, Mismatch) else one for one in reply.results]
            data = encode(reply)
        self._answer("mutate", reply, data, last=last)

    def _on_gets(self, reply: Results | Refused) -> None:
        if type(reply) is not Results or self._out_bytes > CLIENT_OUT_BYTES_MAX or self.closed:
            self._on_read(reply)
            return
        _hand_back_excess(reply.results)
        self._answer_read(reply, encode(reply))

    def _on_read(self, reply: Results | Refused) -> None:
        if self.closed:
            self._answer("read", reply, b"")
            return
        if self._out_bytes > CLIENT_OUT_BYTES_MAX:
            data = encode(self._no_room(reply.id, "the client has too many unread replies"))
        elif type(reply) is Results and result_bytes(reply.results, self._limits) > _REPLY_BYTES_MAX:
            data = b""
        else:
            data = encode(reply)
        if not data or len(data) > _REPLY_BYTES_MAX:
            reply = self._refusal(reply.id, Code.TOO_LARGE, REPLY_TOO_LARGE)
            data = encode(reply)
        if type(reply) is Refused and reply.code == Code.TOO_LARGE and reply.message == REPLY_TOO_LARGE:
            self._discarded_bytes += _REPLY_BYTES_MAX
        self._answer_read(reply, data)

    def _answer_read(self, reply: Results | Refused, data: bytes) -> None:
        if (size := len(data)) > SMALL_MESSAGE_BYTES and (unsent := self._out_bytes + size) > UNMETERED_BYTES:
            lane = response_lane(unsent + self._unsent.amount)
            if self._unsent.pool.admit(self.keyspace, size, lane) is None:
                self._stalled.cut_idle(self._unsent.pool, self.keyspace, size)  # the client will retry
                self._discarded_bytes += size
                reply = self._no_room(reply.id, "too many replies are waiting for their readers")
                data = encode(reply)
        self._answer("read", reply, data)

    def _answer(self, kind: str, reply: Results | Written | Refused, data: bytes, *, last: bool = True) -> None:
        """Count the reply, and buffer `data` for it."""
        if isinstance(reply, Refused):
            self.overloaded = self.overloaded or reply.code == Code.OVERLOADED
            code = _CODE_NAMES.get(reply.code, "OTHER")
        else:
            self._metrics.stream_operations += len(reply.results)
            code = "OK"
        if last:
            self._metrics.count_stream(kind, code)
            self._unanswered -= 1
            assert self._unanswered >= 0, "a request was answered twice"
        if self._out_bytes + len(data) > 2 * CLIENT_OUT_BYTES_MAX:
            self._close(CloseCode.TOO_SLOW, "the client is not reading replies")
            return
        self._push_encoded(data)
        if self._unanswered == CLIENT_FRAMES_MAX - 1 and not self.paused:
            self._wake()
        if self._draining:
            self._close_if_idle()

    # -- out

    def _push(self, reply: Reply) -> None:
        self._push_encoded(encode(reply))

    def _push_unasked(self, data: bytes) -> None:
        self._push_encoded(data)
        if self._unsent.amount:
            self._stalled.make_room(self._unsent)

    def _push_encoded(self, data: bytes) -> None:
        if self.closing is not None or self.closed:
            return
        out = self._out
        out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes > UNMETERED_BYTES:
            self._unsent.move(self.keyspace)
            self._unsent.resize(max(self._out_bytes, self._unsent.amount + len(data)))
        if len(out) == 1:
            self._wake()

    def _refusal(self, request: int, code: Code, message: str, *, definite: bool | None = None) -> Refused:
        info = CODES[code]
        return Refused(
            id=request,
            stamp=self._service.stamp_ms(),
            code=code,
            message=message,
            definite=info.definite if definite is None else definite,
            retry_after_ms=info.retry_after_ms,
        )

    def _no_room(self, request: int, message: str) -> Refused:
        refused = self._refusal(request, Code.OVERLOADED, message)
        refused.reason = UNREAD_REPLIES
        return refused

    def _refuse(self, request: int, code: Code, message: str) -> None:
        self._push(self._refusal(request, code, message))

    def _close(self, code: CloseCode, reason: str) -> None:
        if self.closing is None:
            self.closing = (code, reason[:120])  # a close frame holds 123 bytes
            self._wake()

    def _close_if_idle(self) -> None:
        if self._unanswered == 0 and not self._backlog and not self.closed:
            if self._denial is None:
                self._close(CloseCode(DRAINED[0]), DRAINED[1])
            else:
                self._close(CloseCode.UNAUTHENTICATED, self._denial[1])


def _ignore(*_: object) -> None:
    """Replaces `wake` once the connection is closed."""


def _kind_of(frame: Request) -> str:
    return "mutate" if isinstance(frame, Mutate | Writes) else "read"


def _estimated_cost(frame: Mutate | Read | Writes | Gets) -> int:
    """Without decoding, the keys inside a batch or transaction are unknown."""
    if isinstance(frame, Gets):
        return len(frame.keys)
    return min(array_length(frame.operations), FRAME_OPERATIONS_MAX) + len(frame.operations) // COST_BYTES


def _hand_back_excess(results: list[Result]) -> None:
    """Keep the values that fit into half a reply, which leaves ample room for their framing."""
    room = _REPLY_BYTES_MAX // 2
    for position, result in enumerate(results):
        if isinstance(result, Found):
            if len(result.value) > room:
                results[position] = HANDED_BACK
            else:
                room -= len(result.value)


def array_header(count: int) -> bytes:
    """The MessagePack header of an array."""
    if count < 16:
        return bytes((0x90 | count,))
    if count < 1 << 16:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")


def result_bytes(results: list[Result], limits: Limits) -> int:
    """The approximate size of the results, or 0 if they are too few to exceed the reply limit."""
    if len(results) * (SCAN_BYTES_MAX + max(limits.value_bytes_max, ETCD_REQUEST_BYTES_MAX)) <= _REPLY_BYTES_MAX:
        return 0
    total = sum([len(one.value) for one in results if isinstance(one, Found)])
    for page in [one for one in results if isinstance(one, Page)]:
        total += sum([len(item.key) + len(item.value) for item in page.items])
    return total
