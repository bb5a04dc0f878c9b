"""POST /v1/txn/{keyspace}: compare, then, else. A failed compare is a 200 response, because `else` has run."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.http.body import BodyReader, decode_document
from kvstore.api.http.encoding import Format, document, format_of
from kvstore.api.rest.arguments import decode_name, query_of, segment_of, session_of, timeout_of
from kvstore.api.rest.call import Call
from kvstore.api.rest.conditions import refuse_conditions
from kvstore.api.rest.fence import fence_in
from kvstore.api.rest.txn_document import JSON_DOCUMENT, OBJECTS_MAX, PACKED_DOCUMENT, done_document, txn_of
from kvstore.base.limits import Limits
from kvstore.base.long_work import Steps
from kvstore.operations import Txn
from kvstore.operations.batches import fenced, unfenced
from kvstore.service.protocol import DataService

_PARAMETERS = frozenset({"fence", "timeout_ms"})


class TxnEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def post(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        query = query_of(request, _PARAMETERS)
        refuse_conditions(request)
        session, fence = session_of(request, keyspace), fence_in(query)
        call = Call(self._service, request, keyspace, timeout_of(request, query, self._limits))
        body = await self._bodies.read(request, self._limits.request_bytes_max, "transaction")
        limits = self._limits.for_keyspace(etcd=self._service.is_etcd(keyspace))
        steps = decode_txn(body, request.content_type, limits)
        txn = await self._bodies.parse(request, len(body), steps, self._service.slices(keyspace))
        txn.seq = session.seq
        done = unfenced(await call.write(fenced(txn, fence), session), fence)
        encoding = done_document(done, packed=format_of(request) is Format.MSGPACK)
        return document(request, await self._service.slices(keyspace).run(encoding))


def decode_txn(body: bytes, content_type: str, limits: Limits) -> Steps[Txn]:
    """Raises only Invalid or TooLarge."""
    given = decode_document(
        body, content_type, "transaction", json=JSON_DOCUMENT, packed=PACKED_DOCUMENT, objects_max=OBJECTS_MAX
    )
    return (yield from txn_of(given, limits))
