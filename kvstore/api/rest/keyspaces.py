"""Endpoints that list and create keyspaces, and set their limits."""

from __future__ import annotations

import msgspec
from aiohttp import web

from kvstore.api.identity import principal_of
from kvstore.api.rest.arguments import decode_name, query_of, segment_of
from kvstore.api.rest.body import BodyReader, decode_json
from kvstore.api.rest.encoding import document
from kvstore.base.errors import Invalid, NotFound
from kvstore.base.limits import KIB
from kvstore.service.protocol import KeyspaceActions, TenantActions

_BODY_BYTES_MAX = 4 * KIB
FACTOR_MAX = 7  # as the setting replication_factor
LIMIT_MAX = 2**53 - 1  # exact in every JSON parser


class KeyspaceBody(msgspec.Struct, forbid_unknown_fields=True):
    """With None, the keyspace follows the cluster's replication_factor setting."""

    replication_factor: int | float | None = None  # 3.0 is an integer in JSON


class LimitsBody(msgspec.Struct, forbid_unknown_fields=True):
    """An absent field stays as it is, and 0 removes a limit."""

    quota_bytes: int | float | msgspec.UnsetType = msgspec.UNSET
    rate_limit: int | float | msgspec.UnsetType = msgspec.UNSET
    suspended: bool | msgspec.UnsetType = msgspec.UNSET


_decode = msgspec.json.Decoder(KeyspaceBody).decode
_decode_limits = msgspec.json.Decoder(LimitsBody).decode


class KeyspaceEndpoint:
    def __init__(self, keyspaces: KeyspaceActions, tenants: TenantActions, *, bodies: BodyReader) -> None:
        self._keyspaces = keyspaces
        self._tenants = tenants
        self._bodies = bodies

    async def listing(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        principal = principal_of(request)
        rows = [row for row in await self._keyspaces.all() if principal.sees(row["name"])]
        return document(request, [{**row, **self._tenants.describe(row["number"])} for row in rows])

    async def update(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        name = decode_name(segment_of(request, 3), "keyspace")
        data = await self._bodies.read(request, _BODY_BYTES_MAX, "body")
        changes = msgspec.to_builtins(decode_json(_decode_limits, data, "body"))
        for field in sorted(changes.keys() - {"suspended"}):
            if not 0 <= changes[field] <= LIMIT_MAX or changes[field] % 1:
                raise Invalid(f"malformed body: {field} must be an integer from 0 to {LIMIT_MAX}")
            changes[field] = int(changes[field])
        return document(request, await self._tenants.update(name, changes))

    async def delete(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._keyspaces.delete(decode_name(segment_of(request, 3), "keyspace")))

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
