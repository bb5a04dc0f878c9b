"""/v1/workflows/{keyspace}/{id}/streams/{name}: a run's stream, in pages or as server-sent events.

Invariant: a message's `id` is its event's position, so Last-Event-ID resumes exactly after it, on any node.
Invariant: a value that has been replaced is not sent, and a retry event only if the client may have such a value.
Invariant: events are read only as fast as the client takes them.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

import msgspec
from aiohttp import web

from kvstore.base.errors import KVError
from kvstore.base.limits import Limits
from kvstore.runs import streams
from kvstore.runs.limits import EVENT_OVERHEAD_BYTES, STREAM_PAGE_MAX, STREAM_POSITION_MAX
from kvstore.runs.store import require, same
from kvstore.runs.views import StreamEnd, StreamEvent, StreamPage, event_of, to_json, value_of
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.http.encoding import document
from kvstore.server.api.http.problems import problem_of
from kvstore.server.api.http.sse import KEEPALIVE, RETRY, message
from kvstore.server.api.rest.arguments import (
    decode_name,
    decode_percent,
    flag_in,
    integer,
    integer_in,
    segment_of,
)
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.run_requests import RunRequests, created_at_in, text_of
from kvstore.server.api.rest.watch import CHUNK_BYTES, KEEPALIVE_SECONDS, WatchEndpoint, Write
from kvstore.server.service.protocol import DataService


class RunStreamEndpoint(RunRequests):
    def __init__(
        self, service: DataService, ranges: RangeEndpoint, watches: WatchEndpoint, *, limits: Limits, bodies: BodyReader
    ) -> None:
        super().__init__(service, ranges, limits=limits, bodies=bodies)
        self._watches = watches

    async def page(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "read", "after", "limit", "replaced", "run")
        after = integer_in(query, "after", 0, low=0, high=STREAM_POSITION_MAX)
        limit = integer_in(query, "limit", STREAM_PAGE_MAX, low=1, high=STREAM_PAGE_MAX)
        replaced, names = flag_in(query, "replaced"), _names(request)
        run, events, more = await streams.read(store, *names, after, limit, created_at_in(query))
        body = to_json(StreamPage(events=[], position=after + len(events), more=more, status=run.status))
        if not replaced:
            (sieve := streams.Sieve(after)).note(events)
            if more:
                await sieve.read_ahead(store, *names)
            events = [one for one in events if sieve.passes(*one)]
        body["events"] = [msgspec.structs.asdict(event) async for part in _decoded(events) for event in part]
        return document(request, body)

    async def follow(self, request: web.Request) -> web.StreamResponse:
        """Last-Event-ID takes precedence, because an EventSource reconnects with its original URL."""
        store, query = self._begin(request, "read", "after", "run")
        after = integer_in(query, "after", 0, low=0, high=STREAM_POSITION_MAX)
        if last := request.headers.get("Last-Event-ID"):
            after = integer(last, "Last-Event-ID", low=0, high=STREAM_POSITION_MAX)
        keyspace, (run_id, name) = decode_name(segment_of(request, 3), "keyspace"), _names(request)
        source, created_at = self._source(request, keyspace, query), created_at_in(query)
        async with aclosing(_Feed(streams.StreamTail(run_id, name, after, created_at), source, after)) as feed:
            same((await require(store, run_id)).run, created_at)
            return await self._watches.serve(request, keyspace, feed.relay, feed.closing)


class _Feed:
    def __init__(self, tail: streams.StreamTail, source: streams.Source, after: int) -> None:
        self._tail = tail
        self._source = source
        self._after = after

    async def relay(self, write: Write) -> bytes:
        await write(b"id: %d\n%s" % (self._after, RETRY), 0)
        while (run := self._tail.stopped) is None:
            try:
                async with asyncio.timeout(KEEPALIVE_SECONDS):
                    events = await self._tail.next(self._source)
            except KVError as error:
                return self.closing(error)
            except TimeoutError:
                await write(KEEPALIVE, 0)
                continue
            events = [one for one in events if self._tail.sieve.passes(*one)]
            held = sum(len(event.value or b"") for _, event in events)
            async for part in _decoded(events):
                await write(b"".join(b"id: %d\n%s" % (one.position, message(one.kind, one)) for one in part), held)
            del events
        return message("end", to_json(StreamEnd(status=run.status, error=run.error)))

    def closing(self, error: KVError) -> bytes:
        body = problem_of(error).body
        assert isinstance(body, bytes)
        return message("error", msgspec.Raw(body))

    async def aclose(self) -> None:
        await self._tail.close()


async def _decoded(events: list[streams.Numbered]) -> AsyncIterator[list[StreamEvent]]:
    """With values as JSON types, and in parts, because this event loop also drives Raft."""
    part, size = [], 0
    for position, event in events:
        part.append(event_of(position, event, lambda data: to_json(value_of(data))))
        if (size := size + len(event.value or b"") + EVENT_OVERHEAD_BYTES) >= CHUNK_BYTES:
            yield part
            part, size = [], 0
            await asyncio.sleep(0)
    if part:
        yield part


def _names(request: web.Request) -> tuple[str, str]:
    run_id = text_of(decode_percent(segment_of(request, 4), "run id"), "run id")
    return run_id, text_of(decode_percent(segment_of(request, 6), "name"), "name")
