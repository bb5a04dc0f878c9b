"""GET and POST /v1/watch/{keyspace}: a watch as server-sent events.

Invariant: the watch is active before the response headers are sent.
Invariant: events are taken from the service only as fast as the client reads them.
Invariant: shutdown ends every stream at once, even one whose client has stopped reading.
Invariant: a message's `id` is the token that resumes the watch exactly after that message.
Invariant: an event lacks an `id` only if the last one is too long for Last-Event-ID, which thus never repeats one.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
from aiohttp import web

from kvstore.base.errors import Invalid, KVError, ShareExceeded, Unavailable
from kvstore.base.key_ranges import key_after
from kvstore.base.limits import KIB, Limits
from kvstore.operations import check_key
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.connection import close_on_eof, push, until_eof
from kvstore.server.api.http.connection_slots import KEYSPACE_RATIO
from kvstore.server.api.http.encoding import bytes_field, found_json
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.http.in_flight import WAITED
from kvstore.server.api.http.large_documents import PIECE_BYTES
from kvstore.server.api.http.open_files import budget_for, open_files_limit
from kvstore.server.api.http.problems import problem_of
from kvstore.server.api.http.sockets import reset
from kvstore.server.api.http.sse import KEEPALIVE, RETRY, event_stream, message, message_pieces
from kvstore.server.api.rest.arguments import decode_name, flag_in, query_of, segment_of, timeout_of
from kvstore.server.api.rest.cursors import Span, span_of
from kvstore.server.resources.long_work import Slices
from kvstore.server.resources.memory import UNMETERED_BYTES
from kvstore.server.resources.pool import Pool
from kvstore.server.service.protocol import DataService, EventSource
from kvstore.wire.events import Event

KEEPALIVE_SECONDS = 10.0  # only a write reveals that the client has left
CONNECTIONS_SHARE = 0.8  # of the node's client connections; the rest stay free for requests

_FLAGS = ("initial", "previous", "progress", "all_ids")
_RANGE = ("prefix", "start", "end")
_PARAMETERS = frozenset({"key", "resume", "timeout_ms", *_RANGE, *_FLAGS})
_STOPPING = "this node is shutting down; resume the watch on another node"
SHORT_TOKEN_BYTES = 8 * KIB  # at least the longest header value that the server accepts
CHUNK_BYTES = 16 * KIB  # of small events, this much takes about one slice to encode

Write = Callable[[bytes, int], Awaitable[None]]  # the data, and the other memory that is held until it is sent


class WatchBody(msgspec.Struct, forbid_unknown_fields=True):
    resume: str | None = None


_decode = msgspec.json.Decoder(WatchBody).decode


class WatchEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader, connections_max: int) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies
        clients = budget_for(open_files_limit(), connections_max).clients
        self._shares = Pool(int(clients * CONNECTIONS_SHARE), ratio=KEYSPACE_RATIO)
        self._streams: dict[asyncio.Timeout, None] = {}
        self._closed = False

    async def handle(self, request: web.Request) -> web.StreamResponse:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, _PARAMETERS)
        span = _watched(query)
        initial, previous, progress, all_ids = (flag_in(query, name) for name in _FLAGS)
        source = await self._service.acting_for(caller_of(request)).watch(
            keyspace,
            span.start,
            span.end,
            resume=await self._resume_token(request, query),
            initial=initial,
            previous=previous,
            progress=progress,
            timeout_ms=timeout_of(request, query, self._limits),
        )
        with contextlib.closing(source):
            encoder = WatchEncoder(source.token, previous=previous, progress=progress, all_ids=all_ids)

            async def relay(write: Write) -> bytes:
                return encoder.closing(await _relay(write, source, encoder, partial(self._service.slices, keyspace)))

            return await self.serve(
                request, keyspace, relay, lambda error: None if encoder.is_inside_message else encoder.closing(error)
            )

    async def serve(
        self,
        request: web.Request,
        keyspace: str,
        relay: Callable[[Write], Awaitable[bytes]],
        closing: Callable[[KVError], bytes | None],
    ) -> web.StreamResponse:
        """Respond with server-sent events, which count as one of the keyspace's watches. Run streams use this too.

        `relay` writes them, and returns the last message. At shutdown, `closing` gives that, if one may be sent.
        """
        self._admit(keyspace)
        response = event_stream()
        close_on_eof(request)
        with contextlib.suppress(ConnectionError):  # the usual end of a watch
            await self._until_shutdown(request, keyspace, response, relay, closing)
        return response

    @contextlib.asynccontextmanager
    async def waiting(self, request: web.Request, keyspace: str, seconds: float) -> AsyncIterator[None]:
        """For a long poll, which counts as one of the keyspace's watches.

        The block ends early, without an error, after `seconds`, once the client has left, and at shutdown.
        """
        self._admit(keyspace)
        request[WAITED] = True
        with contextlib.suppress(TimeoutError):
            async with self._counted(keyspace), until_eof(request), asyncio.timeout(seconds):
                yield

    def _admit(self, keyspace: str) -> None:
        if self._closed:
            raise Unavailable(_STOPPING)
        if not self._shares.allows(keyspace):
            self._service.count_shed(keyspace, 1)
            raise ShareExceeded("this node serves no more REST watches of the keyspace", retry_after_ms=5_000)

    @contextlib.asynccontextmanager
    async def _counted(self, keyspace: str) -> AsyncIterator[None]:
        """Raises TimeoutError at shutdown."""
        async with asyncio.timeout(None) as scope:
            self._streams[scope] = None
            self._shares.add(keyspace, 1)
            try:
                yield
            finally:
                del self._streams[scope]
                self._shares.add(keyspace, -1)

    async def close(self, _: web.Application) -> None:
        if not self._closed:
            self._closed = True
            for scope in self._streams:
                scope.reschedule(0)

    async def _resume_token(self, request: web.Request, query: Mapping[str, bytes]) -> str | None:
        """Last-Event-ID takes precedence, because an EventSource reconnects with its original URL."""
        data = await self._bodies.read(request, self._limits.request_bytes_max, "body", kept=False)
        token = decode_json(_decode, data or b"{}", "body").resume
        if "resume" in query:
            if token is not None:
                raise Invalid("give resume in the query or in the body, not both")
            token = query["resume"].decode("latin-1")
        return request.headers.get("Last-Event-ID") or token

    async def _until_shutdown(
        self,
        request: web.Request,
        keyspace: str,
        response: web.StreamResponse,
        relay: Callable[[Write], Awaitable[bytes]],
        closing: Callable[[KVError], bytes | None],
    ) -> None:
        try:
            async with self._counted(keyspace):
                await response.prepare(request)
                await response.write_eof(await relay(partial(push, request, response, keyspace)))
        except TimeoutError:
            transport = request.transport
            is_idle = transport is not None and not transport.is_closing() and not transport.get_write_buffer_size()
            if is_idle and (last := closing(Unavailable(_STOPPING))) is not None:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0):  # only if it needs no waiting
                        return await response.write_eof(last)
            if transport is not None:
                reset(transport)
        return None


async def _relay(
    write: Write,
    source: EventSource,
    encoder: WatchEncoder,
    pace: Callable[[], Slices],
) -> KVError:
    """Return the error that ended the watch. It keeps no values while it waits for changes."""

    async def send(events: list[Event]) -> None:
        slices = pace()
        held = sum(map(_value_bytes, events))
        for chunk in encoder.chunks(events):
            await write(chunk, held)
            if held <= UNMETERED_BYTES:  # more must not wait uncharged, and the source has taken a turn for it
                await slices.pause()  # writes to a fast reader never yield

    await write(encoder.opening(), 0)
    while True:
        try:
            async with asyncio.timeout(KEEPALIVE_SECONDS):
                events = await source.next()
        except KVError as error:
            return error
        except TimeoutError:
            await write(KEEPALIVE, 0)
            continue
        await send(events)
        del events


def _value_bytes(event: Event) -> int:
    return len(event.value or b"") + len(event.previous.value if event.previous else b"")


def _watched(query: Mapping[str, bytes]) -> Span:
    if "key" not in query:
        return span_of(query, reverse=False)
    if not query.keys().isdisjoint(_RANGE):
        raise Invalid("give a key, a prefix, or start and end, but only one of them")
    check_key(query["key"])
    return Span(start=query["key"], end=key_after(query["key"]))


def _taken(buffer: bytearray) -> bytes:
    data = bytes(buffer)
    buffer.clear()
    return data


class WatchEncoder:
    """Encodes one watch. A long token goes with a change only after as many bytes of changes, unless `all_ids`."""

    def __init__(self, token: str, *, previous: bool, progress: bool, all_ids: bool) -> None:
        self._previous = previous
        self._progress = progress
        self._all_ids = all_ids
        self._token = token  # the last one sent
        self._bytes_since = 0
        self._last: Event | None = None
        self.is_inside_message = False  # nothing else may be sent then, or the client would take its id as received

    def opening(self) -> bytes:
        return self._id(self._token) + RETRY

    def chunks(self, events: Iterable[Event]) -> Iterator[bytes]:
        """Encodes lazily, because tokens and JSON escapes can be many times the size of the events."""
        chunk = bytearray()
        for event in events:
            self._last, size = event, _value_bytes(event)
            if event.type == "progress":
                chunk += self._report(event.token)
            elif size <= PIECE_BYTES:
                data = message(event.type, self._body(event))
                chunk += self._id_if_due(event, len(data)) + data
            else:
                self.is_inside_message = True
                chunk += self._id_if_due(event, size)
                for piece in message_pieces(event.type, self._body(event)):
                    if len(chunk) >= CHUNK_BYTES:
                        yield _taken(chunk)
                    chunk += piece
                self.is_inside_message = False
            if len(chunk) >= CHUNK_BYTES:
                yield _taken(chunk)
        if chunk:
            yield _taken(chunk)
        if self._last is not None:  # only its token is needed
            self._last = msgspec.structs.replace(self._last, value=None, previous=None)

    def closing(self, error: KVError) -> bytes:
        body = problem_of(error).body
        assert isinstance(body, bytes)
        return self._id(self._token if self._last is None else self._last.token) + message("error", msgspec.Raw(body))

    def _report(self, token: str) -> bytes:
        if self._progress:
            return self._id(token) + message("progress", {"type": "progress"})
        # A message without data updates an EventSource's last event id, and dispatches nothing.
        return KEEPALIVE if token == self._token else self._id(token) + b"\n"

    def _body(self, event: Event) -> dict[str, Any]:
        body: dict[str, Any] = {
            "type": event.type,
            **bytes_field("key", event.key),
            **({} if event.value is None else bytes_field("value", event.value)),
            "mod_revision": event.mod_revision,
            "create_revision": event.create_revision,
            "version": event.version,
            "initial": event.initial,
        }
        if self._previous:
            body["previous"] = None if event.previous is None else found_json(event.previous)
        return body

    def _id_if_due(self, event: Event, size: int) -> bytes:
        self._bytes_since += size
        is_due = self._all_ids or len(self._token) <= max(SHORT_TOKEN_BYTES, self._bytes_since)
        return self._id(event.token) if is_due else b""

    def _id(self, token: str) -> bytes:
        self._token, self._bytes_since = token, 0
        return b"id: %s\n" % token.encode()
