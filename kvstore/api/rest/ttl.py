"""GET, PUT and DELETE of /v1/ttl/{keyspace}/{key}: read, restart or remove a key's time to live."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.http.body import BodyReader
from kvstore.api.http.encoding import document
from kvstore.api.rest.arguments import address_of, query_of, session_of, timeout_of, ttl_in
from kvstore.api.rest.call import Call
from kvstore.api.rest.conditions import refuse_conditions
from kvstore.base.errors import Invalid, NotFound
from kvstore.base.limits import Limits
from kvstore.operations import GetTtl, SetTtl
from kvstore.operations.leases import KeyLease, LeaseTtl
from kvstore.service.protocol import DataService

_PARAMETERS = frozenset({"timeout_ms"})


class TtlEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def get(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        timeout_ms = timeout_of(request, query_of(request, _PARAMETERS), self._limits)
        call = Call(self._service, request, keyspace, timeout_ms)
        left_ms = await call.read(GetTtl(0, key))
        if isinstance(left_ms, KeyLease):
            lease = left_ms.lease
            left_ms = await call.read(LeaseTtl(0, lease))
            assert type(left_ms) is int, f"a TTL read returned {type(left_ms).__name__}"
            return document(request, {"ttl": max(1, left_ms) / 1_000, "lease": lease})
        if left_ms is None:
            raise NotFound("the key does not exist")
        assert type(left_ms) is int, f"a TTL read returned {type(left_ms).__name__}"
        return document(request, {"ttl": left_ms / 1_000 or None})

    async def put(self, request: web.Request) -> web.Response:
        query = query_of(request, _PARAMETERS | {"ttl"})
        if "ttl" not in query:
            raise Invalid("?ttl=SECONDS is required; to remove a TTL, use DELETE")
        return await self._set(request, query)

    async def delete(self, request: web.Request) -> web.Response:
        return await self._set(request, query_of(request, _PARAMETERS))

    async def _set(self, request: web.Request, query: dict[str, bytes]) -> web.Response:
        keyspace, key = address_of(request)
        refuse_conditions(request)
        session, ttl_ms = session_of(request, keyspace), ttl_in(query)
        await self._bodies.require_empty(request)
        call = Call(self._service, request, keyspace, timeout_of(request, query, self._limits))
        revision = await call.write(SetTtl(session.seq, key, ttl_ms), session)
        if not revision:
            raise NotFound("the key does not exist")
        return document(request, {"ttl": ttl_ms / 1_000 or None, "revision": revision})
