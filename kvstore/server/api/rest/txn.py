"""POST /v1/txn and /v1/batch: several operations, all or nothing.

A transaction's failed compare is a 200 response, because `else` has run. A batch's failed cas is a conflict.
"""

from functools import partial

from aiohttp import web

from kvstore.base.limits import Limits
from kvstore.operations import (
    BatchDone,
    Mismatch,
    Txn,
    TxnDone,
)
from kvstore.operations.batches import BatchStep, batch_with, fenced, needs_txn, unfenced
from kvstore.server.api.http.body import BodyReader, decode_document
from kvstore.server.api.http.encoding import Format, format_of
from kvstore.server.api.http.large_documents import results_document
from kvstore.server.api.rest.arguments import decode_name, query_of, segment_of, session_of, timeout_of
from kvstore.server.api.rest.call import RestCall
from kvstore.server.api.rest.conditions import refuse_conditions
from kvstore.server.api.rest.fence import fence_in
from kvstore.server.api.rest.kv import mismatch
from kvstore.server.api.rest.txn_document import (
    JSON_BATCH,
    JSON_DOCUMENT,
    OBJECTS_MAX,
    PACKED_BATCH,
    PACKED_DOCUMENT,
    batch_of,
    done_document,
    result_document,
    txn_of,
)
from kvstore.server.resources.long_work import Steps
from kvstore.server.service.protocol import DataService
from kvstore.server.state.session import result_weight

_PARAMETERS = frozenset({"fence", "timeout_ms"})


class TxnEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def txn(self, request: web.Request) -> web.StreamResponse:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, _PARAMETERS)
        refuse_conditions(request)
        session, fence = session_of(request, keyspace, self._service.time_corrections), fence_in(query)
        call = RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))
        body = await self._bodies.read(request, self._limits.request_bytes_max, "transaction")
        limits = self._limits.raised_to(self._service.max_request_bytes(keyspace))
        steps = decode_txn(body, request.content_type, limits)
        txn = await self._bodies.parse(request, len(body), steps, self._service.slices(keyspace))
        txn.seq = session.seq
        done = unfenced(await call.write(fenced(txn, fence), session), fence)
        done = done if txn.results else TxnDone(done.failed, [])  # within one shard, it has them anyway
        encoding = done_document(done, packed=format_of(request) is Format.MSGPACK)
        weight = result_weight(done)
        answer = await self._service.slices(keyspace).holding(weight).run(encoding)
        return await results_document(request, keyspace, answer, weight)

    async def batch(self, request: web.Request) -> web.StreamResponse:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, _PARAMETERS)
        refuse_conditions(request)
        timeout_ms = timeout_of(request, query, self._limits)
        session, fence = session_of(request, keyspace, self._service.time_corrections), fence_in(query)
        body = await self._bodies.read(request, self._limits.request_bytes_max, "batch")
        limits = self._limits.raised_to(self._service.max_request_bytes(keyspace))
        steps = decode_batch(body, request.content_type, limits)
        operations = await self._bodies.parse(request, len(body), steps, self._service.slices(keyspace))
        call, batch = RestCall(self._service, request, keyspace, timeout_ms), batch_with(session.seq, operations)
        is_plain = fence is None and not needs_txn(operations)
        result = await (call.write(batch, session) if is_plain else call.write_as_txn(batch, session, fence))
        if type(result) is Mismatch:
            raise mismatch(result)
        assert type(result) is BatchDone, f"a batch was answered by {type(result).__name__}"
        assert len(result.results) == len(operations)
        convert = partial(result_document, packed=format_of(request) is Format.MSGPACK)
        weight = result_weight(result)
        results = await self._service.slices(keyspace).holding(weight).map(convert, result.results)
        answer = {"revision": result.revision, "results": results}
        return await results_document(request, keyspace, answer, weight, etag=result.revision)


def decode_txn(body: bytes, content_type: str, limits: Limits) -> Steps[Txn]:
    """Raises only Invalid or TooLarge."""
    given = decode_document(
        body, content_type, "transaction", json=JSON_DOCUMENT, packed=PACKED_DOCUMENT, objects_max=OBJECTS_MAX
    )
    return (yield from txn_of(given, limits))


def decode_batch(body: bytes, content_type: str, limits: Limits) -> Steps[list[BatchStep]]:
    """Raises only Invalid or TooLarge."""
    most = limits.batch_operations_max
    given = decode_document(body, content_type, "batch", json=JSON_BATCH, packed=PACKED_BATCH, objects_max=most)
    return (yield from batch_of(given, limits))
