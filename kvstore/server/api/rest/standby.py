"""Endpoints for `kvctl standby`: the cluster's role, a standby's progress, and the writes of its applier."""

import msgspec
from aiohttp import web

from kvstore.base.errors import Invalid
from kvstore.base.limits import KIB, Limits
from kvstore.base.site import Opening, SiteChange
from kvstore.operations.standby import StandbyWrite
from kvstore.server.api.http.body import BodyReader, decode_body, decode_json
from kvstore.server.api.http.encoding import bytes_field, document
from kvstore.server.api.http.identity import principal_of
from kvstore.server.api.rest.arguments import decode_name, query_of, segment_of, timeout_of
from kvstore.server.service import shown
from kvstore.server.service.protocol import Sites

_decode_change = msgspec.json.Decoder(SiteChange).decode
_decode_opening = msgspec.json.Decoder(Opening).decode
_decode_write = msgspec.msgpack.Decoder(StandbyWrite).decode


class StandbyEndpoint:
    def __init__(self, sites: Sites, *, limits: Limits, bodies: BodyReader) -> None:
        self._sites = sites
        self._limits = limits
        self._bodies = bodies

    async def status(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, shown.standby(principal_of(request), await self._sites.describe()))

    async def change(self, request: web.Request) -> web.Response:
        return document(request, await self._sites.change(await self._read_change(request)))

    async def report(self, request: web.Request) -> web.Response:
        """It is too frequent for the audit log, so it may change nothing that belongs there."""
        if not (change := await self._read_change(request)).is_report:
            raise Invalid("a report has only following and cuts; use PATCH for other changes")
        return document(request, await self._sites.change(change))

    async def open(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        body = await self._bodies.read(request, KIB, "body")
        await self._sites.open(decode_json(_decode_opening, body, "body").ticket)
        return await self.status(request)

    async def _read_change(self, request: web.Request) -> SiteChange:
        query_of(request, frozenset())
        body = await self._bodies.read(request, self._limits.request_bytes_max // 2, "body")  # it is passed on
        return decode_json(_decode_change, body, "body")

    async def write(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        timeout_ms = timeout_of(request, query_of(request, frozenset({"timeout_ms"})), self._limits)
        body = await self._bodies.read(request, self._limits.request_bytes_max, "body")
        result = await self._sites.write(keyspace, decode_body(_decode_write, body, "body"), timeout_ms=timeout_ms)
        return document(request, {"revision": result.revision, **bytes_field("end", result.end)})
