"""POST /v1/batch/{keyspace}: several operations, all or nothing, as JSON or MessagePack.

JSON names bytes `key`, `value`, `expected` (UTF-8) or the same with `_base64`; MessagePack carries binary strings.
An unknown field is refused: a misspelt condition must not become an unconditional write.
"""

from __future__ import annotations

from functools import partial

import msgspec
from aiohttp import web

from kvstore.api.http.body import BodyReader, CountedObject, decode_document
from kvstore.api.http.encoding import Format, document, format_of
from kvstore.api.rest.arguments import decode_name, query_of, segment_of, session_of, timeout_of, ttl_ms_of
from kvstore.api.rest.call import Call
from kvstore.api.rest.conditions import refuse_conditions, with_ttl
from kvstore.api.rest.fence import fence_in
from kvstore.api.rest.kv import mismatch
from kvstore.api.rest.txn_document import result_document
from kvstore.base.errors import Invalid, TooLarge
from kvstore.base.limits import Limits
from kvstore.base.long_work import Steps
from kvstore.operations import (
    Batch,
    BatchDone,
    BatchOperation,
    Cas,
    Delete,
    Get,
    Mismatch,
    Put,
    check_key,
    check_value,
)
from kvstore.service.protocol import DataService

BATCH_PARAMETERS = frozenset({"fence", "timeout_ms"})
_REVISION_MAX = (1 << 63) - 1


class JsonOperation(CountedObject, forbid_unknown_fields=True, omit_defaults=True):
    """One operation in JSON. `_operation` checks which fields each `op` allows."""

    op: str
    key: str | None = None
    key_base64: bytes | None = None
    value: str | None = None
    value_base64: bytes | None = None
    revision: int | None = None
    expected: str | None = None
    expected_base64: bytes | None = None
    absent: bool | None = None
    ttl: float | None = None


class PackedOperation(CountedObject, forbid_unknown_fields=True, omit_defaults=True):
    """One operation in MessagePack."""

    op: str
    key: bytes | None = None
    value: bytes | None = None
    revision: int | None = None
    expected: bytes | None = None
    absent: bool | None = None
    ttl: float | None = None


class JsonBatch(msgspec.Struct, forbid_unknown_fields=True):
    operations: list[JsonOperation]


class PackedBatch(msgspec.Struct, forbid_unknown_fields=True):
    operations: list[PackedOperation]


class BatchEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def post(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, BATCH_PARAMETERS)
        refuse_conditions(request)
        timeout_ms = timeout_of(request, query, self._limits)
        session, fence = session_of(request, keyspace), fence_in(query)
        body = await self._bodies.read(request, self._limits.request_bytes_max, "batch")
        limits = self._limits.for_keyspace(etcd=self._service.is_etcd(keyspace))
        steps = decode_batch(body, request.content_type, limits)
        operations = await self._bodies.parse(request, len(body), steps, self._service.slices(keyspace))
        call, batch = Call(self._service, request, keyspace, timeout_ms), Batch(session.seq, operations)
        result = await (call.write(batch, session) if fence is None else call.write_as_txn(batch, session, fence))
        if type(result) is Mismatch:
            raise mismatch(result)
        assert type(result) is BatchDone, f"a batch was answered by {type(result).__name__}"
        assert len(result.results) == len(operations)
        convert = partial(result_document, packed=format_of(request) is Format.MSGPACK)
        results = await self._service.slices(keyspace).map(convert, result.results)
        return document(request, {"revision": result.revision, "results": results}, etag=result.revision)


def decode_batch(body: bytes, content_type: str, limits: Limits) -> Steps[list[BatchOperation]]:
    """Decode and validate a batch. Raises only Invalid or TooLarge."""
    most = limits.batch_operations_max
    given = decode_document(
        body, content_type, "batch", json=JsonBatch, packed=PackedBatch, objects_max=most
    ).operations
    if not given:
        raise Invalid("the batch is empty")
    operations: list[BatchOperation] = []
    for index, one in enumerate(given):
        if index % 32 == 31:
            yield None
        try:
            operations.append(_operation(_packed(one), limits))
        except Invalid as error:
            raise Invalid(f"operation {index}: {error.message}") from None
        except TooLarge as error:
            raise TooLarge(f"operation {index}: {error.message}") from None
    return operations


def _packed(one: JsonOperation | PackedOperation) -> PackedOperation:
    """Convert a JSON operation's text and base64 fields to bytes."""
    if type(one) is PackedOperation:
        return one
    assert type(one) is JsonOperation
    return PackedOperation(
        op=one.op,
        key=_bytes("key", one.key, one.key_base64),
        value=_bytes("value", one.value, one.value_base64),
        revision=one.revision,
        expected=_bytes("expected", one.expected, one.expected_base64),
        absent=one.absent,
        ttl=one.ttl,
    )


def _bytes(name: str, text: str | None, decoded: bytes | None) -> bytes | None:
    if text is None:
        return decoded
    if decoded is not None:
        raise Invalid(f"give {name} or {name}_base64, not both")
    try:
        return text.encode()
    except UnicodeEncodeError:  # half of a surrogate pair
        raise Invalid(f"{name} is not Unicode text; use {name}_base64") from None


def _operation(one: PackedOperation, limits: Limits) -> BatchOperation:
    """Check one operation's fields against its `op`."""
    if one.op not in ("put", "delete", "cas", "get"):
        raise Invalid(f"unknown op {one.op[:16]!r}: expected put, delete, cas or get")
    if one.key is None:
        raise Invalid("the key is missing")
    check_key(one.key)
    for value in (one.value, one.expected):
        if value is not None:
            check_value(value, limits)
    ttl_ms = 0 if one.ttl is None else ttl_ms_of(one.ttl)
    if ttl_ms and one.value is None:
        raise Invalid("ttl needs a put or cas with a value")
    conditions = (one.revision, one.expected, one.absent)
    if one.op == "cas":
        return with_ttl(_cas(one, one.key), ttl_ms)
    if any(condition is not None for condition in conditions):
        raise Invalid(f"{one.op[:16]!r} takes no condition; use cas")
    if one.op == "put":
        if one.value is None:
            raise Invalid("put needs a value")
        return with_ttl(Put(0, one.key, one.value), ttl_ms)
    if one.value is not None:
        raise Invalid(f"{one.op[:16]!r} takes no value")
    return Delete(0, one.key) if one.op == "delete" else Get(0, one.key)


def _cas(one: PackedOperation, key: bytes) -> Cas:
    if one.absent is False:
        raise Invalid("absent must be true or omitted")
    if sum(condition is not None for condition in (one.revision, one.expected, one.absent)) != 1:
        raise Invalid("cas needs exactly one of revision, expected and absent")
    if one.absent:
        return Cas(0, key, one.value, 0, None)
    if one.revision is not None and not 0 <= one.revision <= _REVISION_MAX:
        raise Invalid(f"a revision must be 0 to {_REVISION_MAX}")
    return Cas(0, key, one.value, one.revision, one.expected)
