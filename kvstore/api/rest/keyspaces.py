"""Endpoints that list and create keyspaces."""

from __future__ import annotations

import msgspec
from aiohttp import web

from kvstore.api.identity import principal_of
from kvstore.api.rest.arguments import decode_name, query_of, segment_of
from kvstore.api.rest.body import BodyReader, decode_json
from kvstore.api.rest.encoding import document
from kvstore.base.errors import Invalid, NotFound
from kvstore.base.limits import KIB
from kvstore.service.protocol import KeyspaceActions

_BODY_BYTES_MAX = 4 * KIB
FACTOR_MAX = 7  # as the setting replication_factor


class KeyspaceBody(msgspec.Struct, forbid_unknown_fields=True):
    """With None, the keyspace follows the cluster's replication_factor setting."""

    replication_factor: int | float | None = None  # 3.0 is an integer in JSON


_decode = msgspec.json.Decoder(KeyspaceBody).decode


class KeyspaceEndpoint:
    def __init__(self, keyspaces: KeyspaceActions, *, bodies: BodyReader) -> None:
        self._keyspaces = keyspaces
        self._bodies = bodies

    async def listing(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        principal = principal_of(request)
        return document(request, [row for row in await self._keyspaces.all() if principal.sees(row["name"])])

    async def create(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        try:
            name = decode_name(segment_of(request, 3), "keyspace")
        except NotFound:
            raise Invalid("a keyspace name must be a letter or digit, then up to 62 letters, digits or . _ -") from None
        data = await self._bodies.read(request, _BODY_BYTES_MAX, "body")
        factor = decode_json(_decode, data or b"{}", "body").replication_factor
        if factor is not None and (factor != int(factor) or not 1 <= factor <= FACTOR_MAX):
            raise Invalid(f"malformed body: replication_factor must be an integer from 1 to {FACTOR_MAX}")
        return document(request, await self._keyspaces.create(name, None if factor is None else int(factor)))
