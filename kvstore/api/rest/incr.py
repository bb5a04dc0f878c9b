"""POST /v1/incr/{keyspace}/{key}: atomically add to a decimal integer."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.http.body import BodyReader
from kvstore.api.http.encoding import document
from kvstore.api.rest.arguments import INT64_MAX, address_of, integer_in, query_of, session_of, timeout_of, ttl_in
from kvstore.api.rest.call import Call
from kvstore.api.rest.conditions import refuse_conditions
from kvstore.base.errors import Conflict
from kvstore.base.limits import Limits
from kvstore.operations import Found, Incr, Mismatch
from kvstore.service.protocol import DataService

_PARAMETERS = frozenset({"delta", "ttl", "timeout_ms"})


class IncrEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def post(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, _PARAMETERS)
        refuse_conditions(request)
        session = session_of(request, keyspace)
        delta = integer_in(query, "delta", 1, low=-INT64_MAX - 1, high=INT64_MAX)
        await self._bodies.require_empty(request)
        call = Call(self._service, request, keyspace, timeout_of(request, query, self._limits))
        found = await call.write(Incr(session.seq, key, delta, ttl_in(query)), session)
        if type(found) is Mismatch:
            raise Conflict("the value is not a decimal 64-bit integer, or the sum would overflow", detail=found)
        assert type(found) is Found, f"an increment returned {type(found).__name__}"
        return document(request, {"value": int(found.value), "revision": found.mod_revision}, etag=found.mod_revision)
