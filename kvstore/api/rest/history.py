"""GET /v1/history/{keyspace}/{key}: pages of a key's retained changes, newest first."""

from __future__ import annotations

from functools import partial
from typing import Any

from aiohttp import web

from kvstore.api.http.encoding import Format, document, format_of, found_json, found_msgpack
from kvstore.api.rest.arguments import INT64_MAX, address_of, integer_in, query_of, timeout_of
from kvstore.api.rest.call import Call
from kvstore.base.limits import Limits
from kvstore.operations import Change, HistoryPage, KeyHistory
from kvstore.service.protocol import DataService

_PARAMETERS = frozenset({"limit", "cursor", "timeout_ms"})


class HistoryEndpoint:
    def __init__(self, service: DataService, *, limits: Limits) -> None:
        self._service = service
        self._limits = limits

    async def get(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, _PARAMETERS)
        limit = integer_in(query, "limit", self._limits.scan_keys_max, low=1, high=self._limits.scan_keys_max)
        before = integer_in(query, "cursor", 0, low=1, high=INT64_MAX)
        call = Call(self._service, request, keyspace, timeout_of(request, query, self._limits))
        page = await call.read(KeyHistory(0, key, before, limit))
        assert type(page) is HistoryPage, f"a history read returned {type(page).__name__}"
        changes = await self._service.slices(keyspace).map(partial(_change, format_=format_of(request)), page.changes)
        return document(request, {"changes": changes, "cursor": page.cursor, "compacted": page.compacted})


def _change(change: Change, format_: Format) -> dict[str, Any]:
    if change.record is None:
        return {"type": "delete", "mod_revision": change.revision}
    return {"type": "put", **(found_json if format_ is Format.JSON else found_msgpack)(change.record)}
