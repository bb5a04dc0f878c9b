"""/v1/workflows/{keyspace}: list, start, show, signal, cancel, retry and delete workflow runs.

Invariant: runs are read and written as the caller, so these routes allow nothing that /v1/kv would refuse.
"""

from __future__ import annotations

import secrets
from typing import TypeVar, cast

from aiohttp import web
from msgspec.structs import replace

from kvstore.api.http.body import BodyReader, decode_document
from kvstore.api.http.encoding import document
from kvstore.api.http.identity import caller_of
from kvstore.api.rest.arguments import (
    IDEMPOTENCY_HEADER,
    decode_name,
    decode_percent,
    flag_in,
    integer_in,
    query_of,
    segment_of,
    session_of,
    timeout_of,
)
from kvstore.api.rest.conditions import refuse_conditions
from kvstore.api.rest.ranges import RangeEndpoint
from kvstore.api.rest.run_documents import SignalRun, StartRun, detail_document, published_document
from kvstore.api.rest.run_store import RunStore
from kvstore.base.clock import SystemClock
from kvstore.base.errors import Invalid
from kvstore.base.limits import MIB, STAMP_AHEAD_MS_MAX, Limits
from kvstore.base.time_corrections import UNCORRECTED
from kvstore.meta.policy import Access
from kvstore.runs import control, json_numbers, queries, traces
from kvstore.runs.keys import ROOT, prefix_end
from kvstore.runs.limits import LIST_RUNS_MAX
from kvstore.runs.records import Run
from kvstore.runs.tags import parse_tags
from kvstore.runs.transitions import new_run
from kvstore.runs.views import to_json
from kvstore.service.protocol import DataService

PAGE_DEFAULT = 100
BODY_BYTES_MAX = MIB  # JSON is larger than the stored payload

_T = TypeVar("_T")


class WorkflowEndpoint:
    def __init__(self, service: DataService, ranges: RangeEndpoint, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._ranges = ranges
        self._limits = limits
        self._bodies = bodies

    def _now(self) -> int:
        """The time that workers go by. It trails a little, so the local clock is used if it confirms that."""
        local = SystemClock().wall_ms() + self._service.time_corrections.last.offset_ms
        stamp = self._service.stamp_ms()
        return local if 0 < local - stamp <= STAMP_AHEAD_MS_MAX else stamp

    async def listing(self, request: web.Request) -> web.Response:
        texts: list[bytes] = []
        store, query = self._begin(request, "read", "status", "name", "tag", "cursor", "limit", tag=texts)
        tags = parse_tags(_text(text, "tag") for text in texts)
        filters = {name: _text(query[name], name) for name in ("status", "name", "cursor") if name in query}
        limit = integer_in(query, "limit", PAGE_DEFAULT, low=1, high=LIST_RUNS_MAX)
        return document(request, to_json(await queries.list_runs(store, tags=tags, limit=limit, **filters)))

    async def show(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "read")
        return document(request, await detail_document(store, _run_id(request)))

    async def published(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "read")
        name = _text(decode_percent(segment_of(request, 6), "name"), "name")
        return document(request, await published_document(store, _run_id(request), name))

    async def start(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "write")
        default_id, body = _default_id(request), await self._body(request, StartRun)
        run = self._new_run(request, body.id or default_id, body)
        created = await control.start(store, run, body.payload())
        return document(request, {"id": run.id, "created": created}, status=201 if created else 200)

    async def signal(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "write")
        default_id, body = _default_id(request), await self._body(request, SignalRun)
        run_id, signal_id, start = _run_id(request), body.signal_id or default_id, None
        if isinstance(body.start, StartRun):
            if (body.start.id or run_id) != run_id:
                raise Invalid("the id in start differs from the one in the path: omit it")
            start = self._new_run(request, run_id, body.start), body.start.payload()
        created = await control.signal(
            store, run_id, body.name, body.payload(), signal_id=signal_id, now=self._now(), start=start
        )
        return document(request, {"id": run_id, "signal_id": signal_id, "created": created})

    async def cancel(self, request: web.Request) -> web.Response:
        store, _ = self._begin(request, "write")
        await self._bodies.require_empty(request)
        run_id = _run_id(request)
        requested = await control.cancel(store, run_id, now=self._now())
        return document(request, {"id": run_id, "cancel_requested": requested})

    async def retry(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "force")
        _refuse_idempotency_key(request)
        await self._bodies.require_empty(request)
        run_id = _run_id(request)
        with store.several_writes():
            await control.retry(store, run_id, now=self._now(), force=flag_in(query, "force"))
        return document(request, {"id": run_id})

    async def delete(self, request: web.Request) -> web.Response:
        store, query = self._begin(request, "write", "force")
        _refuse_idempotency_key(request)
        await self._bodies.require_empty(request)
        run_id = _run_id(request)
        with store.several_writes():
            deleted = await control.delete(store, run_id, now=self._now(), force=flag_in(query, "force"))
        return document(request, {"id": run_id, "deleted": deleted})

    def _new_run(self, request: web.Request, run_id: str, body: StartRun) -> Run:
        run = replace(new_run(run_id, body.name, nonce=secrets.token_hex(8), now=self._now()), noted=True)
        parent, states = request.headers.get("traceparent", ""), request.headers.getall("tracestate", ())
        return body.options().apply(replace(run, trace=traces.from_headers(parent, ",".join(states))))

    def _begin(
        self, request: web.Request, access: Access, *parameters: str, **repeated: list[bytes]
    ) -> tuple[RunStore, dict[str, bytes]]:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, frozenset({*parameters, "timeout_ms"}), repeated)
        if access == "write":
            refuse_conditions(request)
        service = self._service.acting_for(caller_of(request))
        service.check_range(keyspace, access, ROOT, prefix_end(ROOT))
        return RunStore(service, self._ranges, keyspace, timeout_of(request, query, self._limits)), query

    async def _body(self, request: web.Request, kind: type[_T]) -> _T:
        data = await self._bodies.read(request, BODY_BYTES_MAX, "body")
        body = decode_document(
            data, request.content_type, "body", json=kind, packed=kind, float_hook=json_numbers.parse
        )
        return cast(_T, body)


def _default_id(request: web.Request) -> str:
    """The id of a new run or signal. With an Idempotency-Key, every node derives the same one for a caller."""
    return session_of(request, f"workflows/{caller_of(request).name}", UNCORRECTED).id.hex() or secrets.token_hex(16)


def _refuse_idempotency_key(request: web.Request) -> None:
    if IDEMPOTENCY_HEADER in request.headers:
        raise Invalid(f"this request does not support {IDEMPOTENCY_HEADER}; after an unknown outcome, read the run")


def _run_id(request: web.Request) -> str:
    return _text(decode_percent(segment_of(request, 4), "run id"), "run id")


def _text(data: bytes, what: str) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise Invalid(f"the {what} is not UTF-8") from None
