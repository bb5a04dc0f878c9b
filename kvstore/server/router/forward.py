"""Forwards a frame to the shard's leader over that node's client stream.

Invariant: a frame that may have been sent is never resent here; only the caller knows whether that is safe.
Invariant: ordinary frames leave room for urgent ones, and only finishing steps, which locks bound, can fill the
           CLIENT_FRAMES_MAX at which a node stops reading a stream. Each wait ends at the frame's deadline,
           except within `while_moving`.
Invariant: a wait ends early only if the frame can be repeated. Any other frame keeps its chance of a definite answer.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, Protocol

import aiohttp
import msgspec

from kvstore.base.errors import Invalid, Overloaded, Timeout, Unavailable
from kvstore.base.limits import CLIENT_FRAMES_MAX, STREAM_PROTOCOL, STREAM_REPLY_BYTES_MAX
from kvstore.base.tasks import Tasks
from kvstore.operations.codec import first_priority
from kvstore.operations.traits import Priority
from kvstore.server.transport.dial import PADDING, PEER_HEADER, set_socket_options
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer
from kvstore.wire import stream
from kvstore.wire.channel import ChannelClosed, WebSocketChannel
from kvstore.wire.handshake import record_response, recorded_responses
from kvstore.wire.progress import ProgressDeadline
from kvstore.wire.stream import Hello, Mutate, Ping, Read, Refused, Results

logger = logging.getLogger(__name__)

SIGNATURE_HEADER = "Kv-Peer-Signature"  # proves that a node is forwarding, so the principals that it names count
UNSIGNED = "unsigned"  # its value on a node without a cluster secret
CONNECT_SECONDS = 1.0  # how long a request waits for a connection; then its sender may look for another leader
OPEN_SECONDS = 2.0  # how long the attempt itself goes on: TCP, TLS, the upgrade and Hello take a round trip each
ANSWER_SECONDS = 0.5  # grace after the deadline, since the leader's response may be definite
CLOSE_SECONDS = 0.5  # how long a closing side waits for the other one, which may hang
REFUSED_SECONDS = 0.1
WATCH_SECONDS = 0.1  # between two looks at a link on which requests wait
PING_LOOKS = 10  # without a sign of life; a watch or a lock may wait much longer, so the link is then tested
SILENT_LOOKS = 20  # the other node counts as unreachable
FRAMES_MAX = {
    Priority.ORDINARY: CLIENT_FRAMES_MAX * 3 // 4,
    Priority.RENEWAL: CLIENT_FRAMES_MAX * 7 // 8,
    Priority.FINISHING: math.inf,
}
"""A frame is refused if this many frames of any priority are in flight."""
_STOPPING = "this node is stopping"
_LEFT = "the leader stopped before it read the request"
_BROKE = "the connection to the leader broke; the outcome is unknown"


class _Patience(NamedTuple):
    task: asyncio.Task[Any] | None  # other tasks inherit the context, but not the patience
    latest: float
    on_postponed: Callable[[float], None] | None


_patience: ContextVar[_Patience | None] = ContextVar("patience", default=None)


@contextmanager
def while_moving(seconds_max: float, on_postponed: Callable[[float], None] | None = None) -> Iterator[None]:
    """Frames that this task forwards in the block outlast their timeout while their link carries bytes.

    For callers whose timeout is only that of one attempt: a large frame would otherwise be repeated forever on a slow
    link. `on_postponed` receives each new deadline, in loop time.
    """
    latest = asyncio.get_running_loop().time() + seconds_max
    token = _patience.set(_Patience(asyncio.current_task(), latest, on_postponed))
    try:
        yield
    finally:
        _patience.reset(token)


class Link:
    """One stream connection to another node."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, transport: asyncio.Transport | None = None) -> None:
        self.socket = socket
        self.channel = WebSocketChannel(socket, transport)
        self.waiting: dict[int, asyncio.Future[Results | Refused]] = {}
        self.next_id = 1
        self.repeatable: dict[int, int] = {}  # by id of such a frame: its shard, or 0 unless it went to the leader
        self.is_silent = False
        self._quiet_looks = 0  # counted rather than timed, so that a pause of this process does not add to them
        self._progress_at = self.channel.progress_at
        self._watch: asyncio.TimerHandle | None = None
        self.reader = asyncio.get_running_loop().create_task(self._read())

    async def _read(self) -> None:
        is_drained = False
        try:
            while True:
                self._on_message(await self.channel.receive())
        except ChannelClosed as error:
            logger.debug("forwarding stream ended: %s", error)
            is_drained = (error.code, error.reason) == stream.DRAINED
        except Invalid as error:
            logger.warning("forwarding stream broke: %s", error)
        finally:
            if self._watch is not None:
                self._watch.cancel()
            for future in self.waiting.values():
                if not future.done():
                    future.set_exception(Unavailable(_LEFT) if is_drained else Timeout(_BROKE))
            self.waiting.clear()
            await self.socket.close()

    def _on_message(self, message: bytes) -> None:
        """A function of its own, so that an idle link keeps no message of megabytes."""
        self._quiet_looks, self.is_silent = 0, False
        for reply in stream.decode_replies(message):
            if isinstance(reply, Results | Refused):
                future = self.waiting.pop(reply.id, None)
                if future is not None and not future.done():
                    future.set_result(reply)

    def watch(self, has_moved: Callable[[int], bool], timeout_scale: float) -> None:
        """A paused node, or one behind a cut link, keeps its connections open. Notice its silence, and then end the
        waits that have a better way. `has_moved` tells whether another node leads a shard now."""
        if self._watch is None and not self.reader.done():
            seconds = WATCH_SECONDS * timeout_scale
            self._watch = asyncio.get_running_loop().call_later(seconds, self._look, has_moved, timeout_scale)

    def expect_answer(self) -> None:
        """Count the link's silence from now on, although no request waits on it."""
        if not self._quiet_looks:
            self._progress_at, self._quiet_looks = self.channel.progress_at, 1

    def _look(self, has_moved: Callable[[int], bool], timeout_scale: float) -> None:
        self._watch = None
        if self._progress_at != self.channel.progress_at:
            self._progress_at, self._quiet_looks, self.is_silent = self.channel.progress_at, 0, False
        if not (self.waiting or self._quiet_looks):
            return
        self._quiet_looks += 1
        if self._quiet_looks == PING_LOOKS:
            self.channel.send(stream.encode([Ping(0)]))
        falls_silent = self._quiet_looks == SILENT_LOOKS
        self.is_silent |= falls_silent
        for frame_id, shard in self.repeatable.items() if self._quiet_looks > 1 else ():
            future = self.waiting.get(frame_id)
            if future is not None and not future.done() and (falls_silent or has_moved(shard)):
                future.set_exception(Timeout("the leader did not answer; the outcome is unknown"))
        if self.waiting or not self.is_silent:
            self.watch(has_moved, timeout_scale)

    def limit(self, timeout: asyncio.Timeout, until: float) -> ProgressDeadline | None:
        """Make `timeout` end the wait for a reply. The caller cancels the result."""
        patience = _patience.get()
        if patience is None or patience.task is not asyncio.current_task():
            timeout.reschedule(until)
            return None
        return ProgressDeadline(
            timeout,
            lambda: self.channel.progress_at,
            when=until,
            latest=patience.latest,
            on_postponed=patience.on_postponed,
        )

    async def close(self) -> None:
        await self.socket.close()
        self.reader.cancel()
        await asyncio.gather(self.reader, return_exceptions=True)


class Signer(Protocol):
    def peer_signature(self, path: str, /) -> str:
        """The value of SIGNATURE_HEADER for a request to this path."""


class Forwarder:
    """Links to other nodes by HOST:PORT, opened when needed."""

    def __init__(
        self, *, dialer: PeerDialer = PLAINTEXT, timeout_scale: float = 1.0, signer: Signer | None = None
    ) -> None:
        self.timeout_scale = timeout_scale
        self._dialer = dialer
        self._session: aiohttp.ClientSession | None = None
        self._links: dict[str, Link] = {}
        self._opening: dict[str, asyncio.Future[Link | str]] = {}  # resolves to the link, or to why there is none
        self.tasks = Tasks()  # ended by `close`
        self._closed = False
        self._signer = signer
        self._failed_until: dict[str, float] = {}  # by address, if the last attempt to connect failed; loop time
        self.leader_of: Callable[[int], str | None] = lambda shard: None  # its address; set by the router

    def reaches(self, address: str) -> bool:
        """False while the node does not answer, or has just refused a connection. This then tries again.

        A refusal is soon forgotten: the node may have restarted, and finding out costs only a round trip.
        """
        link = self._links.get(address)
        if link is not None and not link.reader.done():
            return not link.is_silent
        has_failed = asyncio.get_running_loop().time() < self._failed_until.get(address, 0.0)
        if has_failed and not self._closed:
            self._start_opening(address)
        return not has_failed

    def probe(self, address: str) -> None:
        """Test the link, so that `reaches` knows within OPEN_SECONDS."""
        link = self._links.get(address)
        if link is not None and not link.reader.done():
            link.expect_answer()
            link.watch(partial(self._has_moved, address), self.timeout_scale)
        elif not self._closed:
            self._start_opening(address)

    def _has_moved(self, address: str, shard: int) -> bool:
        return self.leader_of(shard) not in (None, address)

    async def ask(self, address: str, frame: Mutate | Read) -> Results | Refused:
        """Send the frame once. Raises Unavailable (not executed, definite) or Timeout (may have happened)."""
        now = asyncio.get_running_loop().time()
        until = now + frame.timeout_ms / 1_000 + ANSWER_SECONDS
        link = self._links.get(address)
        if link is None or link.reader.done():
            link = await self._link(address, min(until, now + CONNECT_SECONDS))
        if len(link.waiting) >= FRAMES_MAX[first_priority(frame.operations)]:
            raise Overloaded("too many requests are being forwarded to the leader")
        frame_id = link.next_id
        link.next_id += 1
        future: asyncio.Future[Results | Refused] = asyncio.get_running_loop().create_future()
        link.waiting[frame_id] = future
        if isinstance(frame, Read) or frame.session:
            link.repeatable[frame_id] = frame.shard if self.leader_of(frame.shard) == address else 0
        link.watch(partial(self._has_moved, address), self.timeout_scale)
        deadline = None
        try:
            async with asyncio.timeout(None) as timeout:
                deadline = link.limit(timeout, until)
                await link.socket.send_bytes(stream.encode([msgspec.structs.replace(frame, id=frame_id)]))
                return await future
        except TimeoutError:
            raise Timeout from None
        except (ConnectionError, aiohttp.ClientError) as error:
            raise Timeout(f"the connection to the leader broke: {error}; the outcome is unknown") from None
        finally:
            link.waiting.pop(frame_id, None)
            link.repeatable.pop(frame_id, None)
            if deadline is not None:
                deadline.cancel()

    async def _link(self, address: str, until: float) -> Link:
        """A new link. Callers share one attempt, which outlives their patience, so that a slow link still opens."""
        if self._closed:
            raise Unavailable(_STOPPING)
        try:
            async with asyncio.timeout_at(until):
                outcome = await asyncio.shield(self._start_opening(address))
        except TimeoutError:
            raise Unavailable(f"the leader at {address} was not reached in time") from None
        if isinstance(outcome, str):
            raise Unavailable(outcome)
        return outcome

    def _start_opening(self, address: str) -> asyncio.Future[Link | str]:
        if address not in self._opening:
            self._opening[address] = asyncio.get_running_loop().create_future()
            self.tasks.spawn(self._connect(address))
        return self._opening[address]

    async def _connect(self, address: str) -> None:
        outcome: Link | str
        limit = asyncio.timeout(OPEN_SECONDS * self.timeout_scale)
        try:
            async with limit:
                outcome = self._links[address] = await self._open(address)
        except (TimeoutError, OSError, aiohttp.ClientError, Invalid, TypeError) as error:
            # TypeError: aiohttp's way to say that a close frame came instead of bytes
            # Clients see this text. Never use repr: it shows the request's headers, and so this node's signature.
            outcome = f"the leader at {address} can't be reached: {str(error) or type(error).__name__}"
        except Exception:  # the shared attempt must end, or this address would never be tried again
            logger.exception("cannot open a forwarding stream to %s", address)
            outcome = f"the leader at {address} can't be reached"
        if isinstance(outcome, str):
            refused_until = asyncio.get_running_loop().time() + REFUSED_SECONDS
            self._failed_until[address] = math.inf if limit.expired() else refused_until
        else:
            self._failed_until.pop(address, None)
        self._opening.pop(address).set_result(outcome)

    async def _open(self, address: str) -> Link:
        signature = UNSIGNED if self._signer is None else self._signer.peer_signature("/v1/stream")
        if self._session is None:
            connector = self._dialer.connector(limit=0)  # one per node
            self._session = aiohttp.ClientSession(connector=connector, middlewares=[record_response])
        responses = recorded_responses()
        socket = await self._session.ws_connect(
            self._dialer.url(address, "/v1/stream"),
            ssl=self._dialer.ssl,
            headers={PEER_HEADER: "1", SIGNATURE_HEADER: signature, **PADDING},
            max_msg_size=STREAM_REPLY_BYTES_MAX,
            compress=0,
            autoping=False,  # the channel answers pings, and must see pongs
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
        )
        try:
            set_socket_options(socket)
            await socket.send_bytes(stream.encode([Hello(STREAM_PROTOCOL, "kvstore-node")]))
            if not isinstance(stream.decode_replies(await socket.receive_bytes())[0], stream.Welcome):
                raise Invalid("no welcome")
        except BaseException:
            await socket.close()
            raise
        connection = responses.pop().connection
        return Link(socket, connection.transport if connection else None)

    async def close(self) -> None:
        self._closed = True
        await self.tasks.close()
        while self._opening:
            self._opening.popitem()[1].set_result(_STOPPING)
        for link in self._links.values():
            await link.close()
        if self._session is not None:
            await self._session.close()
