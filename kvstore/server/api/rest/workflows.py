"""/v1/workflows/{keyspace}: list, start, show, signal, cancel, retry, fork and delete workflow runs.

Invariant: runs are read and written as the caller, so these routes allow nothing that /v1/kv would refuse.
"""

import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from urllib.parse import quote

import msgspec
from aiohttp import web
from msgspec import UNSET
from msgspec.structs import replace

from kvstore.base.errors import Invalid
from kvstore.base.limits import Limits
from kvstore.base.time_corrections import UNCORRECTED
from kvstore.runs import control, fork, queries, traces
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import LIST_RUNS_MAX, WAIT_SECONDS_MAX
from kvstore.runs.outcomes import Outcome
from kvstore.runs.records import Run
from kvstore.runs.streams import Source
from kvstore.runs.tags import parse_tags
from kvstore.runs.transitions import new_run
from kvstore.runs.views import to_json
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.http.encoding import Format, document, format_of
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import (
    decode_name,
    decode_percent,
    flag_in,
    integer_in,
    segment_of,
    session_of,
    wait_in,
)
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.run_documents import ForkRun, SignalRun, StartRun, detail_document, published_document
from kvstore.server.api.rest.run_requests import PAGE_DEFAULT, RunRequests, created_at_in, text_of
from kvstore.server.api.rest.watch import WatchEndpoint
from kvstore.server.service.protocol import DataService


class WorkflowEndpoint(RunRequests):
    def __init__(
        self, service: DataService, ranges: RangeEndpoint, watches: WatchEndpoint, *, limits: Limits, bodies: BodyReader
    ) -> None:
        super().__init__(service, ranges, limits=limits, bodies=bodies)
        self._watches = watches

    async def listing(self, request: web.Request) -> web.Response:
        texts: list[bytes] = []
        store, query = self._begin(request, "read", "status", "name", "tag", "cursor", "limit", tag=texts)
        tags = parse_tags(text_of(text, "tag") for text in texts)
        filters = {name: text_of(query[name], name) for name in ("status", "name", "cursor") if name in query}
        limit = integer_in(query, "limit", PAGE_DEFAULT, low=1, high=LIST_RUNS_MAX)
        return document(request, to_json(await queries.list_runs(store, tags=tags, limit=limit, **filters)))

    async def show(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "read", "wait", "run")
        run_id, created_at, digits = _run_id(request), created_at_in(query), format_of(request) is Format.JSON
        ending = await self._wait(request, query, Outcome(run_id, created_at).ending)
        return document(request, await detail_document(store, run_id, ending, digits=digits, created_at=created_at))

    async def published(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "read", "wait", "run")
        outcome = Outcome(_run_id(request), created_at_in(query))
        name = text_of(decode_percent(segment_of(request, 6), "name"), "name")
        found = await self._wait(request, query, partial(outcome.published, name=name))
        return document(request, published_document(name, found or await outcome.read_published(store, name)))

    async def _wait[T](
        self, request: web.Request, query: dict[str, bytes], wait: Callable[[Source], Awaitable[T]]
    ) -> T | None:
        """None if the request has no ?wait=, or if that ends first. The request's timeout applies to each read."""
        if seconds := wait_in(query, WAIT_SECONDS_MAX):
            keyspace = decode_name(segment_of(request, 3), "keyspace")
            async with self._watches.waiting(request, keyspace, seconds):
                return await wait(self._source(request, keyspace, query))
        return None

    async def start(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "write")
        default_id, body = _default_id(request), await self._body(request, StartRun)
        run = run_of(request, body.id or default_id, body, self._now())
        start = partial(control.start, store, run, body.payload(), reuse_id=body.reuse_id)
        created_at, created = await store.start_once(_session(request, "start", run.id, run.name), run.id, start)
        url = f"/v1/workflows/{segment_of(request, 3)}/{quote(run.id, safe='')}?run={created_at}"
        started = {"id": run.id, "created": created, "run": str(created_at), "url": url}
        response = document(request, started, status=201 if created else 200)
        response.headers["Location"] = url
        return response

    async def signal(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "run")
        default_id, body = _default_id(request), await self._body(request, SignalRun)
        run_id, signal_id, start = _run_id(request), body.signal_id or default_id, None
        if isinstance(body.start, StartRun):
            if (body.start.id or run_id) != run_id:
                raise Invalid("the id in start differs from the one in the path: omit it")
            if "run" in query:
                raise Invalid("a signal cannot have both ?run= and start")
            start = run_of(request, run_id, body.start, self._now()), body.start.payload()
        send = partial(control.signal, store, run_id, body.name, body.payload(), signal_id=signal_id, now=self._now())
        send = partial(send, created_at=created_at_in(query))
        send = partial(send, start=start, reuse_id=isinstance(body.start, StartRun) and body.start.reuse_id)
        session = _session(request, "signal", run_id, signal_id)
        created = await store.once(session, run_id, send, repeated=False, writes=RunKeys(run_id).sent_signals)
        return document(request, {"id": run_id, "signal_id": signal_id, "created": created})

    async def cancel(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "force", "run")
        await self._bodies.require_empty(request)
        run_id, force = _run_id(request), flag_in(query, "force")
        check = control.only(created_at_in(query))
        cancel = partial(control.cancel, store, run_id, now=self._now(), force=force, check=check)
        session = _session(request, "force" if force else "cancel", run_id)
        requested = await store.once(session, run_id, cancel, repeated=True)
        return document(request, {"id": run_id, "cancel_requested": requested})

    async def retry(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "force", "run")
        await self._bodies.require_empty(request)
        run_id, check = _run_id(request), control.only(created_at_in(query))
        with store.several_writes():
            await control.retry(store, run_id, now=self._now(), force=flag_in(query, "force"), check=check)
        return document(request, {"id": run_id})

    async def fork(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "run")
        source, body = _run_id(request), await self._body(request, ForkRun)
        run_id = body.id or fork.default_id(source, _default_id(request))
        version = None if body.version is UNSET else body.version
        chosen = fork.Fork(source, body.from_step, run_id, version, body.force, created_at_in(query))
        start = partial(fork.start, store, chosen, nonce=secrets.token_hex(8), now=self._now(), trace=_trace(request))
        created = await store.once(_session(request, "fork", source, run_id), source, start, repeated=False)
        return document(request, {"id": run_id, "created": created}, status=201 if created else 200)

    async def delete(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "force", "run")
        await self._bodies.require_empty(request)
        run_id, force, created_at = _run_id(request), flag_in(query, "force"), created_at_in(query)
        with store.several_writes():
            deleted = await control.delete(store, run_id, now=self._now(), force=force, created_at=created_at)
        return document(request, {"id": run_id, "deleted": deleted})


def run_of(request: web.Request, run_id: str, body: StartRun, now: int) -> Run:
    run = replace(new_run(run_id, body.name, nonce=secrets.token_hex(8), now=now), noted=True)
    return body.options().apply(replace(run, trace=_trace(request)))


def _trace(request: web.Request) -> str:
    parent, states = request.headers.get("traceparent", ""), request.headers.getall("tracestate", ())
    return traces.from_headers(parent, ",".join(states))


def _default_id(request: web.Request) -> str:
    """The id of a new run or signal. With an Idempotency-Key, every node derives the same one for a caller."""
    return session_of(request, f"workflows/{caller_of(request).name}", UNCORRECTED).id.hex() or secrets.token_hex(16)


def _session(request: web.Request, *subject: str) -> bytes:
    """Empty without an Idempotency-Key. One key may serve several runs and kinds of request."""
    scope = msgspec.json.encode([caller_of(request).name, *subject]).decode()
    return session_of(request, f"runs/{scope}", UNCORRECTED).id


def _run_id(request: web.Request) -> str:
    return text_of(decode_percent(segment_of(request, 4), "run id"), "run id")
