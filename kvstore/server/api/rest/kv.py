"""Requests on one key: its value (/v1/kv), time to live (/v1/ttl), counter (/v1/incr) and changes (/v1/history).

The value is the body, as raw bytes; its ETag is the key's mod_revision; HTTP's conditions are compare-and-set.
"""

from functools import partial
from typing import Any

import msgspec
from aiohttp import web

from kvstore.base.errors import Conflict, Invalid, NotFound
from kvstore.base.limits import Limits
from kvstore.operations import (
    Batch,
    BatchDone,
    Cas,
    Change,
    Delete,
    Found,
    Get,
    GetAt,
    GetTtl,
    HistoryPage,
    Incr,
    KeyHistory,
    Mismatch,
    Put,
    SetTtl,
)
from kvstore.operations.batches import Fence, keeping_ttl, needs_txn
from kvstore.operations.leases import KeyLease, LeaseTtl
from kvstore.server.api.http.body import BodyReader, send_continue
from kvstore.server.api.http.encoding import (
    VALUE_FORMATS,
    Format,
    bytes_field,
    document,
    encode_msgpack,
    format_of,
    found_json,
    found_msgpack,
)
from kvstore.server.api.rest.arguments import (
    INT64_MAX,
    Session,
    address_of,
    flag_in,
    integer_in,
    query_of,
    session_of,
    staleness_of,
    timeout_of,
    ttl_in,
)
from kvstore.server.api.rest.call import RestCall
from kvstore.server.api.rest.conditions import (
    CONDITION_PARAMETERS,
    conditional_delete,
    conditional_put,
    expected_of,
    not_modified,
    refuse_conditions,
    with_ttl,
)
from kvstore.server.api.rest.fence import fence_in
from kvstore.server.api.rest.snapshots import snapshot_in
from kvstore.server.service.protocol import DataService

READ_PARAMETERS = frozenset({"consistency", "max_staleness_ms", "revision", "snapshot", "timeout_ms"})
WRITE_PARAMETERS = CONDITION_PARAMETERS | {"fence", "timeout_ms"}
PUT_PARAMETERS = WRITE_PARAMETERS | {"ttl", "lease", "keep_ttl"}
INCR_PARAMETERS = frozenset({"delta", "ttl", "timeout_ms"})
HISTORY_PARAMETERS = frozenset({"limit", "cursor", "timeout_ms"})
TTL_PARAMETERS = frozenset({"timeout_ms"})
_encode_json = msgspec.json.Encoder().encode


class KeyEndpoint:
    """Single-key handlers."""

    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader, cluster_id: str) -> None:
        self._cluster_id = cluster_id
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def get(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, READ_PARAMETERS)
        staleness = staleness_of(query)
        revision = integer_in(query, "revision", 0, low=1, high=INT64_MAX)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        if snapshot := snapshot_in(query, self._service, self._cluster_id, keyspace):
            revision = snapshot.revision_of(key)
        found = await call.read(GetAt(0, key, revision) if revision or snapshot else Get(0, key), staleness)
        while type(found) is int:  # a shard searches only part of its history per read
            found = await call.read(GetAt(0, key, found), staleness)
        if found is None:
            raise NotFound(f"the key did not exist at revision {revision}" if revision else "the key does not exist")
        assert type(found) is Found, f"a get was answered by {type(found).__name__}"
        headers = {
            "ETag": f'"{found.mod_revision}"',
            "Kv-Mod-Revision": str(found.mod_revision),
            "Kv-Create-Revision": str(found.create_revision),
            "Kv-Version": str(found.version),
            "Vary": "Accept",
            **call.headers,
        }
        if not_modified(request, found):
            return web.Response(status=304, headers=headers)
        return _value_response(request, key, found, headers)

    async def put(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, PUT_PARAMETERS)
        ttl_ms, fence = ttl_in(query), fence_in(query)
        lease = integer_in(query, "lease", 0, low=1, high=INT64_MAX)
        keep_ttl = flag_in(query, "keep_ttl")
        if bool(lease) + bool(ttl_ms) + keep_ttl > 1:
            raise Invalid("specify either ttl or lease or keep_ttl")
        expected = expected_of(request, query)
        session = session_of(request, keyspace, self._service.time_corrections)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        bytes_max = self._limits.raised_to(self._service.max_request_bytes(keyspace)).value_bytes_max
        if "Expect" in request.headers and self._limits.value_bytes_max < (request.content_length or 0) <= bytes_max:
            await send_continue(request)
        value = await self._bodies.read(request, bytes_max, "value")
        operation = with_ttl(conditional_put(session.seq, key, value, expected), ttl_ms)
        revision = await _write(call, keeping_ttl(operation) if keep_ttl else operation, session, fence, lease)
        return document(request, {"revision": revision}, etag=revision)

    async def delete(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, WRITE_PARAMETERS)
        expected = expected_of(request, query)
        session = session_of(request, keyspace, self._service.time_corrections)
        operation = conditional_delete(session.seq, key, expected)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        revision = await _write(call, operation, session, fence_in(query))
        return document(request, {"deleted": revision > 0, "revision": revision})

    async def incr(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, INCR_PARAMETERS)
        refuse_conditions(request)
        session = session_of(request, keyspace, self._service.time_corrections)
        delta = integer_in(query, "delta", 1, low=-INT64_MAX - 1, high=INT64_MAX)
        await self._bodies.require_empty(request)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        found = await call.write(Incr(session.seq, key, delta, ttl_in(query)), session)
        if type(found) is Mismatch:
            raise Conflict("the value is not a decimal 64-bit integer, or the sum would overflow", detail=found)
        assert type(found) is Found, f"an increment returned {type(found).__name__}"
        return document(request, {"value": int(found.value), "revision": found.mod_revision}, etag=found.mod_revision)

    async def history(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        query = query_of(request, HISTORY_PARAMETERS)
        limit = integer_in(query, "limit", self._limits.scan_keys_max, low=1, high=self._limits.scan_keys_max)
        before = integer_in(query, "cursor", 0, low=1, high=INT64_MAX)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        page = await call.read(KeyHistory(0, key, before, limit))
        assert type(page) is HistoryPage, f"a history read returned {type(page).__name__}"
        changes = await self._service.slices(keyspace).map(partial(_change, format_=format_of(request)), page.changes)
        return document(request, {"changes": changes, "cursor": page.cursor, "compacted": page.compacted})

    async def get_ttl(self, request: web.Request) -> web.Response:
        keyspace, key = address_of(request)
        timeout_ms = timeout_of(request, query_of(request, TTL_PARAMETERS), self._limits)
        call = RestCall(self._service, request, keyspace, timeout_ms)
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

    async def set_ttl(self, request: web.Request) -> web.Response:
        query = query_of(request, TTL_PARAMETERS | {"ttl"})
        if "ttl" not in query:
            raise Invalid("?ttl=SECONDS is required; to remove a TTL, use DELETE")
        return await self._change_ttl(request, query)

    async def remove_ttl(self, request: web.Request) -> web.Response:
        return await self._change_ttl(request, query_of(request, TTL_PARAMETERS))

    async def _change_ttl(self, request: web.Request, query: dict[str, bytes]) -> web.Response:
        keyspace, key = address_of(request)
        refuse_conditions(request)
        session, ttl_ms = session_of(request, keyspace, self._service.time_corrections), ttl_in(query)
        await self._bodies.require_empty(request)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        revision = await call.write(SetTtl(session.seq, key, ttl_ms), session)
        if not revision:
            raise NotFound("the key does not exist")
        return document(request, {"ttl": ttl_ms / 1_000 or None, "revision": revision})


async def _write(
    call: RestCall, write: Put | Cas | Delete, session: Session, fence: Fence | None, lease: int = 0
) -> int:
    if fence is None and not lease and not needs_txn([write]):
        result = await call.write(write, session)
    else:
        batch = Batch(session.seq, [msgspec.structs.replace(write, seq=0)])
        done = await call.write_as_txn(batch, session, fence, lease)
        result = done.revision if isinstance(done, BatchDone) else done
    if type(result) is Mismatch:
        raise mismatch(result)
    assert type(result) is int, f"a write was answered by {type(result).__name__}"
    return result


def mismatch(result: Mismatch) -> Conflict:
    if result.current is None:
        return Conflict("the key does not exist", detail=result)
    return Conflict(f"the condition failed; the key's revision is {result.current.mod_revision}", detail=result)


def _value_response(request: web.Request, key: bytes, found: Found, headers: dict[str, str]) -> web.Response:
    format_ = format_of(request, VALUE_FORMATS)
    headers["Content-Type"] = format_.value
    if format_ is Format.RAW:
        return web.Response(body=found.value, headers=headers)
    if format_ is Format.MSGPACK:
        packed: dict[str, Any] = {"key": key, **found_msgpack(found)}
        return web.Response(body=encode_msgpack(packed), headers=headers)
    return web.Response(body=_encode_json({**bytes_field("key", key), **found_json(found)}), headers=headers)


def _change(change: Change, format_: Format) -> dict[str, Any]:
    if change.record is None:
        return {"type": "delete", "mod_revision": change.revision}
    return {"type": "put", **(found_json if format_ is Format.JSON else found_msgpack)(change.record)}
