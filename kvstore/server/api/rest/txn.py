"""POST /v1/txn and /v1/batch: several operations, all or nothing.

A transaction's failed compare is a 200 response, because `else` has run. A batch's failed cas is a conflict.
"""

from functools import partial
from typing import Any

from aiohttp import web

from kvstore.base.errors import Invalid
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
from kvstore.server.api.rest.queues import QueueEndpoint
from kvstore.server.api.rest.txn_actions import ActionTxn, decode_actions, kinds_with_actions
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
from kvstore.server.api.rest.txn_request import ActionRequest
from kvstore.server.resources.long_work import Steps
from kvstore.server.service.protocol import DataService
from kvstore.server.state.session import result_weight

_PARAMETERS = frozenset({"fence", "timeout_ms"})


class TxnEndpoint:
    def __init__(self, service: DataService, queues: QueueEndpoint, *, limits: Limits, bodies: BodyReader) -> None:
        self._queues = queues
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def txn(self, request: web.Request) -> web.StreamResponse:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, _PARAMETERS)
        refuse_conditions(request)
        session, fence = session_of(request, keyspace, self._service.time_corrections), fence_in(query)
        timeout_ms = timeout_of(request, query, self._limits)
        body = await self._bodies.read(request, self._limits.request_bytes_max, "transaction")
        limits, slices = (
            self._limits.raised_to(self._service.max_request_bytes(keyspace)),
            self._service.slices(keyspace),
        )
        given = await self._bodies.parse(request, len(body), decode_txn(body, request.content_type, limits), slices)
        actions: dict[int, dict[str, Any]] = {}
        if isinstance(given, Txn):
            txn, given.seq = given, session.seq
            call = RestCall(self._service, request, keyspace, timeout_ms)
            done = unfenced(await call.write(fenced(txn, fence), session), fence)
        else:
            txn, store = given.txn, self._queues.store(request, keyspace, timeout_ms)
            done, actions = await ActionRequest(request, body, store, session, self._queues).commit(
                given, fence, limits
            )
        if not txn.results:  # within one shard, it has them anyway
            done, actions = TxnDone(done.failed, []), {}
        weight = result_weight(done)
        answer = await slices.holding(weight).run(done_document(done, packed=format_of(request) is Format.MSGPACK))
        for place, result in actions.items():
            answer["results"].insert(place, result)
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


def decode_txn(body: bytes, content_type: str, limits: Limits) -> Steps[Txn | ActionTxn]:
    """Raises only Invalid or TooLarge."""
    try:
        given = decode_document(
            body, content_type, "transaction", json=JSON_DOCUMENT, packed=PACKED_DOCUMENT, objects_max=OBJECTS_MAX
        )
        return (yield from txn_of(given, limits))
    except Invalid:
        if not (kinds := kinds_with_actions(body, content_type)):
            raise
    return (yield from decode_actions(body, content_type, kinds, limits))


def decode_batch(body: bytes, content_type: str, limits: Limits) -> Steps[list[BatchStep]]:
    """Raises only Invalid or TooLarge."""
    most = limits.batch_operations_max
    given = decode_document(body, content_type, "batch", json=JSON_BATCH, packed=PACKED_BATCH, objects_max=most)
    return (yield from batch_of(given, limits))
