"""What the routes of runs and of schedules share: the check of the grant, the body and the time."""

import re
from typing import cast

from aiohttp import web

from kvstore.base.clock import SystemClock
from kvstore.base.errors import Invalid
from kvstore.base.limits import STAMP_AHEAD_MS_MAX, Limits
from kvstore.runs import json_numbers
from kvstore.runs.keys import ROOT, prefix_end
from kvstore.server.api.http.body import BodyReader, decode_document
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import (
    decode_name,
    query_of,
    segment_of,
    timeout_of,
)
from kvstore.server.api.rest.conditions import refuse_conditions
from kvstore.server.api.rest.keyed_runs import KeyedRunStore
from kvstore.server.api.rest.ranges import RangeEndpoint
from kvstore.server.api.rest.run_documents import BODY_BYTES_MAX
from kvstore.server.api.rest.run_store import RunSource
from kvstore.server.meta.policy import Access
from kvstore.server.service.protocol import DataService

RUN_PATTERN = "^[0-9]{1,18}$"
PAGE_DEFAULT = 100


class RunRequests:
    def __init__(self, service: DataService, ranges: RangeEndpoint, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._ranges = ranges
        self._limits = limits
        self._bodies = bodies

    def _now(self) -> int:
        return now_of(self._service)

    def _begin(
        self, request: web.Request, access: Access, *parameters: str, **repeated: list[bytes]
    ) -> tuple[KeyedRunStore, dict[str, bytes]]:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, frozenset({*parameters, "timeout_ms"}), repeated)
        if access == "write":
            refuse_conditions(request)
        service = self._service.acting_for(caller_of(request))
        service.check_range(keyspace, access, ROOT, prefix_end(ROOT))
        return KeyedRunStore(service, self._ranges, keyspace, timeout_of(request, query, self._limits)), query

    def _source(self, request: web.Request, keyspace: str, query: dict[str, bytes]) -> RunSource:
        service = self._service.acting_for(caller_of(request))
        return RunSource(service, self._ranges, keyspace, timeout_of(request, query, self._limits))

    async def _body[T](self, request: web.Request, kind: type[T]) -> T:
        data = await self._bodies.read(request, BODY_BYTES_MAX, "body")
        body = decode_document(
            data, request.content_type, "body", json=kind, packed=kind, float_hook=json_numbers.parse
        )
        return cast(T, body)


def now_of(service: DataService) -> int:
    """The time that workers go by. It trails a little, so the local clock is used if it confirms that."""
    local = SystemClock().wall_ms() + service.time_corrections.last.offset_ms
    stamp = service.stamp_ms()
    return local if 0 < local - stamp <= STAMP_AHEAD_MS_MAX else stamp


def created_at_in(query: dict[str, bytes]) -> int | None:
    """The `run` of a start's response is the time of creation, which tells the runs of one id apart."""
    if (run := query.get("run")) is not None and not re.fullmatch(RUN_PATTERN.encode(), run):
        raise Invalid("run must be passed unchanged from the response to a start")
    return None if run is None else int(run)


def text_of(data: bytes, what: str) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise Invalid(f"the {what} is not UTF-8") from None
