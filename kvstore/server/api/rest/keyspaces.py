"""Endpoints that list and create keyspaces, and change their settings."""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from kvstore.base import documents
from kvstore.base.documents.fields import about
from kvstore.base.documents.keyspaces import (
    FACTOR,
    FACTOR_MAX,
    HISTORY_BYTES,
    HISTORY_SECONDS,
    KIND,
    LIMIT,
    LIMIT_MAX,
    LONG_KEYS,
    REQUEST_BYTES,
    TXN_OPS,
)
from kvstore.base.errors import Invalid, NotFound
from kvstore.base.limits import ETCD_REQUEST_BYTES_MAX, ETCD_REQUEST_BYTES_MIN, ETCD_TXN_OPERATIONS_MAX, KIB
from kvstore.base.policy_document import DURATION_SECONDS_MAX, Kind
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.encoding import document
from kvstore.server.api.http.identity import caller_of, principal_of
from kvstore.server.api.rest.arguments import decode_name, query_of, segment_of
from kvstore.server.service.protocol import KeyspaceActions, TenantActions

_BODY_BYTES_MAX = 4 * KIB
INTEGER_BOUNDS = {
    "replication_factor": (1, FACTOR_MAX),
    "quota_bytes": (0, LIMIT_MAX),
    "rate_limit": (0, LIMIT_MAX),
    "history_seconds": (0, DURATION_SECONDS_MAX),
    "history_bytes": (1, LIMIT_MAX),
    "max_txn_ops": (1, ETCD_TXN_OPERATIONS_MAX),
    "max_request_bytes": (ETCD_REQUEST_BYTES_MIN, ETCD_REQUEST_BYTES_MAX),
}
_Integer = int | float | msgspec.UnsetType  # 3.0 is an integer in JSON


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    history_seconds: Annotated[_Integer, HISTORY_SECONDS] = msgspec.UNSET
    history_bytes: Annotated[_Integer, HISTORY_BYTES] = msgspec.UNSET
    max_txn_ops: Annotated[_Integer, TXN_OPS] = msgspec.UNSET
    max_request_bytes: Annotated[_Integer, REQUEST_BYTES] = msgspec.UNSET


class KeyspaceBody(_Body):
    """Without a replication factor, the keyspace follows the cluster's setting."""

    replication_factor: Annotated[int | float | None, FACTOR] = None
    kind: Annotated[Kind | msgspec.UnsetType, KIND] = msgspec.UNSET
    long_keys: Annotated[bool | msgspec.UnsetType, LONG_KEYS] = msgspec.UNSET


class LimitsBody(_Body):
    """An absent field stays as it is."""

    quota_bytes: Annotated[_Integer, LIMIT] = msgspec.UNSET
    rate_limit: Annotated[_Integer, LIMIT] = msgspec.UNSET
    suspended: bool | msgspec.UnsetType = msgspec.UNSET
    disarm: Annotated[bool | msgspec.UnsetType, about("True ends all alarms raised through the etcd API.")] = (
        msgspec.UNSET
    )
    restored_copy: Annotated[
        bool | msgspec.UnsetType, about("False declares a restored copy live, so that workers' patterns match it.")
    ] = msgspec.UNSET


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
        keyspaces: list[documents.Keyspace] = [{**row, **self._tenants.describe(row["number"])} for row in rows]
        return document(request, keyspaces)

    async def update(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        name = decode_name(segment_of(request, 3), "keyspace")
        data = await self._bodies.read(request, _BODY_BYTES_MAX, "body")
        changes = _given(decode_json(_decode_limits, data, "body"))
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
        settings = _given(decode_json(_decode, data or b"{}", "body"))
        factor = settings.pop("replication_factor", None)
        if caller_of(request).restores:
            settings["restoring"] = True
        return document(request, await self._keyspaces.create(name, factor, settings))


def _given(body: _Body) -> dict[str, Any]:
    """The fields that have a value. Raises Invalid."""
    fields = {field: value for field, value in msgspec.to_builtins(body).items() if value is not None}
    for field, (low, high) in INTEGER_BOUNDS.items():
        if field in fields:
            if not low <= fields[field] <= high or fields[field] % 1:
                raise Invalid(f"malformed body: {field} must be an integer from {low} to {high}")
            fields[field] = int(fields[field])
    return fields
