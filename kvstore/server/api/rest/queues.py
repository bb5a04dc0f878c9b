"""/v1/queues/{keyspace}: add, claim, settle and count messages, and handle dead letters. See docs/queues.md.

Invariant: queues are read and written as the caller, so these routes allow nothing that /v1/kv would refuse.
Invariant: a node keeps nothing about a delivery. Its receipt works on every node.
"""

from contextlib import aclosing
from dataclasses import asdict
from functools import partial
from typing import cast

import msgspec
from aiohttp import web
from msgspec import UNSET

from kvstore.base.errors import Invalid, KVError, Timeout
from kvstore.base.key_ranges import prefix_end
from kvstore.base.limits import KIB, STAMP_AHEAD_MS_MAX, Limits
from kvstore.queues.control import QueueControl, Stamps
from kvstore.queues.messages import MICROSECONDS, ClaimLost, Message
from kvstore.queues.partition import PAGE_KEYS
from kvstore.queues.receipts import read_receipt, receipt_of
from kvstore.queues.settings import DEFAULTS, SECONDS_MAX, Settings
from kvstore.runs.limits import WAIT_SECONDS_MAX
from kvstore.server.api.http.body import BodyReader, decode_document, send_continue
from kvstore.server.api.http.encoding import document, format_of
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import (
    Session,
    decode_name,
    decode_percent,
    flag_in,
    integer_in,
    query_of,
    seconds_in,
    segment_of,
    session_of,
    timeout_of,
    wait_in,
)
from kvstore.server.api.rest.conditions import refuse_conditions
from kvstore.server.api.rest.queue_claims import Claims
from kvstore.server.api.rest.queue_documents import (
    SETTINGS,
    Delivery,
    Rejection,
    letter_document,
    message_document,
    settings_in,
)
from kvstore.server.api.rest.queue_store import QueueStore
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.run_requests import PAGE_DEFAULT
from kvstore.server.api.rest.watch import WatchEndpoint
from kvstore.server.meta.policy import Access
from kvstore.server.service.protocol import DataService

SETTLEMENT_BYTES_MAX = 256 * KIB  # a long stack trace is cut off, not refused

Query = dict[str, bytes]


class QueueEndpoint:
    def __init__(
        self, service: DataService, ranges: RangeEndpoint, watches: WatchEndpoint, *, limits: Limits, bodies: BodyReader
    ) -> None:
        self._service = service
        self._ranges = ranges
        self._limits = limits
        self._bodies = bodies
        self._stamps = Stamps()
        self.claims = Claims(watches)

    async def enqueue(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "delay", "dedup_id", "key", *SETTINGS)
        queue = self.queue(store, _name(request), "write", settings_in(query, DEFAULTS))
        delay, dedup_id, key = seconds_in(query, "delay", SECONDS_MAX), query.get("dedup_id"), query.get("key")
        session, bytes_max = self._session(request, "enqueue", queue.name), self._limits_of(store).value_bytes_max
        if "Expect" in request.headers and self._limits.value_bytes_max < (request.content_length or 0) <= bytes_max:
            await send_continue(request)
        value = await self._bodies.read(request, bytes_max, "message")
        new = await queue.new_message(store, value, delay, dedup_id, route_of(key, dedup_id, session.id))
        added = await queue.add(store.keyed(session, (value, delay, dedup_id, key)), new, recalls=bool(session.id))
        return document(request, added._asdict())

    async def claim(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "wait", *SETTINGS)
        queue = self.queue(store, _name(request), "write", settings_in(query, DEFAULTS))
        wait = wait_in(query, WAIT_SECONDS_MAX)
        await self._bodies.require_empty(request)
        if (message := await self.claims.claim(request, store, queue, wait)) is None:
            return web.Response(status=204)
        receipt = receipt_of(store.keyspace, queue.name, message, queue.settings)
        return document(request, message_document(message, receipt, format_of(request)))

    async def ack(self, request: web.Request) -> web.Response:
        """Like the deletion of a key, it succeeds if the message is already gone."""
        store, queue, message, body = await self._delivery(request, Delivery)
        try:
            await queue.ack(store.keyed(self._session(request, "ack", queue.name), body.receipt), message)
        except ClaimLost:
            if await store.get(queue.partition_of(message).body_key(message.id)) is not None:
                raise
            return document(request, {"id": message.id, "deleted": False})
        return document(request, {"id": message.id, "deleted": True})

    async def nack(self, request: web.Request) -> web.Response:
        store, queue, message, body = await self._delivery(request, Rejection)
        delay = None if body.delay is UNSET else body.delay
        arguments = body.receipt, body.error, delay, body.retry, queue.settings.max_attempts
        store = store.keyed(self._session(request, "nack", queue.name), arguments)
        retried = await queue.nack(store, message, body.error, delay, body.retry)
        return document(request, {"id": message.id, "retried": retried})

    async def extend(self, request: web.Request) -> web.Response:
        store, queue, message, _ = await self._delivery(request, Delivery)
        await queue.extend(store, message)
        return document(request, {"id": message.id, "visibility": queue.settings.visibility})

    async def counts(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request)
        return document(request, asdict(await self.queue(store, _name(request), "read").counts(store)))

    async def dead_letters(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "limit", "cursor")
        queue = self.queue(store, _name(request), "read")
        limit = integer_in(query, "limit", PAGE_DEFAULT, low=1, high=PAGE_KEYS)
        after = query["cursor"].decode("latin-1") if "cursor" in query else None
        letters, left, cursor = [], self._limits.scan_bytes_max, None
        async with aclosing(queue.dead_letters(store, after, limit)) as found:
            async for letter in found:
                letters.append(letter)
                left -= len(letter.value) + len(letter.error)
                if len(letters) == limit or left <= 0:
                    cursor = letter.id
                    break
        convert = partial(letter_document, format_=format_of(request))
        shown = await self._service.slices(store.keyspace).map(convert, letters)
        return document(request, {"letters": shown, "cursor": cursor})

    async def requeue(self, request: web.Request) -> web.Response:
        return document(request, {"requeued": await self._remove_dead(request, purge=False)})

    async def purge(self, request: web.Request) -> web.Response:
        return document(request, {"purged": await self._remove_dead(request, purge=True)})

    async def _remove_dead(self, request: web.Request, *, purge: bool) -> int:
        store, query = self._begin(request, "id", "all")
        queue = self.queue(store, _name(request), "write")
        if flag_in(query, "all") == ("id" in query):
            raise Invalid("specify either a dead letter's id, or all=true")
        await self._bodies.require_empty(request)
        id = query["id"].decode("latin-1") if "id" in query else None
        try:
            return await (queue.purge_dead if purge else queue.requeue_dead)(store, id)
        except KVError as error:
            if store.has_written:
                raise Timeout(f"the request was partly applied ({error.message}); repeat it") from error
            raise

    def _begin(self, request: web.Request, *parameters: str) -> tuple[QueueStore, Query]:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, frozenset({*parameters, "timeout_ms"}))
        if request.method == "POST":
            refuse_conditions(request)
        return self.store(request, keyspace, timeout_of(request, query, self._limits)), query

    def store(self, request: web.Request, keyspace: str, timeout_ms: int) -> QueueStore:
        return QueueStore(self._service.acting_for(caller_of(request)), self._ranges, keyspace, timeout_ms)

    def queue(self, store: QueueStore, name: bytes, access: Access, settings: Settings = DEFAULTS) -> QueueControl:
        """A caller that lacks the grant is refused now, not once a message arrives."""
        if self._stamps.last > (store.time() + STAMP_AHEAD_MS_MAX / 1_000) * MICROSECONDS:
            self._stamps = Stamps()  # the clock has gone back, and every delay would be too long by as much
        queue = QueueControl(name, settings, self._stamps)
        store.service.check_range(store.keyspace, access, queue.prefix, prefix_end(queue.prefix))
        return queue

    async def _delivery[T: Delivery](
        self, request: web.Request, kind: type[T]
    ) -> tuple[QueueStore, QueueControl, Message, T]:
        """The request's settings override those of the claim."""
        store, query = self._begin(request, *SETTINGS)
        queue = self.queue(store, _name(request), "write")
        data = await self._bodies.read(request, SETTLEMENT_BYTES_MAX, "body")
        body = cast(T, decode_document(data, request.content_type, "body", json=kind, packed=kind))
        message, claimed_with = read_receipt(store.keyspace, queue.name, body.receipt)
        queue.settings = settings_in(query, claimed_with)
        return store, queue, message, body

    def _session(self, request: web.Request, *subject: str | bytes) -> Session:
        """One key may serve several queues and kinds of request."""
        keyspace = request.match_info["keyspace"]
        scope = msgspec.json.encode([caller_of(request).name, keyspace, *subject]).decode()
        return session_of(request, f"queues/{scope}", self._service.time_corrections)

    def _limits_of(self, store: QueueStore) -> Limits:
        return self._limits.raised_to(self._service.max_request_bytes(store.keyspace))


def route_of(key: bytes | None, dedup_id: bytes | None, session: bytes) -> bytes | None:
    """A retry must choose the same partition, whose shard remembers the session."""
    return session if session and key is None and dedup_id is None else key


def _name(request: web.Request) -> bytes:
    return decode_percent(segment_of(request, 4), "queue's name")
