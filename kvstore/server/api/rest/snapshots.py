"""Takes, renews and releases snapshots (/v1/snapshots), and checks the tokens that reads present."""

from collections.abc import Callable, Mapping

import msgspec
from aiohttp import web

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import Limits
from kvstore.base.resume_token import origin_of
from kvstore.operations import Result
from kvstore.operations.snapshots import (
    SNAPSHOT_TTL_MS,
    CheckCut,
    RenewSnapshot,
    SnapshotTaken,
    SnapshotToken,
    TakeCut,
    TakeSnapshot,
    check_snapshot_operation,
)
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.encoding import document
from kvstore.server.api.http.identity import note_connection
from kvstore.server.api.rest.arguments import decode_name, flag_in, query_of, segment_of, timeout_of, ttl_in
from kvstore.server.api.rest.call import RestCall
from kvstore.server.api.rest.cursors import span_of
from kvstore.server.service.protocol import DataService

_PARAMETERS = frozenset({"timeout_ms"})


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    snapshot: str
    time_ms: int = 0  # ignored: a caller may send back the whole answer that named the snapshot


class SnapshotEndpoint:
    def __init__(self, service: DataService, *, limits: Limits, bodies: BodyReader, time_ms: Callable[[], int]) -> None:
        self._time_ms = time_ms
        self._service = service
        self._limits = limits
        self._bodies = bodies

    async def take(self, request: web.Request) -> web.Response:
        query = query_of(request, _PARAMETERS | {"prefix", "start", "end", "ttl", "archive"})
        await self._bodies.require_empty(request)
        span = span_of(query, reverse=False)
        kind = TakeCut if flag_in(query, "archive") else TakeSnapshot
        operation = kind(0, span.start, span.end, ttl_in(query) or SNAPSHOT_TTL_MS)
        check_snapshot_operation(operation)
        note_connection(request)
        taken = await self._call(request, query).read(operation)
        assert type(taken) is SnapshotTaken, f"taking a snapshot returned {type(taken).__name__}"
        # A cut's time is read after it is taken, so that it holds no later write.
        return document(request, {"snapshot": taken.token, **({"time_ms": self._time_ms()} if kind is TakeCut else {})})

    async def renew(self, request: web.Request) -> web.Response:
        query = query_of(request, _PARAMETERS | {"ttl"})
        return await self._keep(request, query, ttl_in(query) or SNAPSHOT_TTL_MS)

    async def release(self, request: web.Request) -> web.Response:
        return await self._keep(request, query_of(request, _PARAMETERS), 0)

    async def changed(self, request: web.Request) -> web.Response:
        changed = await self._send(request, query_of(request, _PARAMETERS), CheckCut, 0)
        return document(request, {"changed": bool(changed), "time_ms": self._time_ms()})

    async def _keep(self, request: web.Request, query: dict[str, bytes], ttl_ms: int) -> web.Response:
        await self._send(request, query, RenewSnapshot, ttl_ms)
        return document(request, {"ttl": ttl_ms / 1_000})

    async def _send(
        self, request: web.Request, query: dict[str, bytes], kind: type[RenewSnapshot], ttl_ms: int
    ) -> Result:
        body = await self._bodies.read(request, self._limits.request_bytes_max, "body")
        token = decode_json(msgspec.json.Decoder(_Body).decode, body, "body").snapshot
        position = SnapshotToken.decode(token).position
        return await self._call(request, query).read(kind(0, position.start, position.end, ttl_ms, token))

    def _call(self, request: web.Request, query: dict[str, bytes]) -> RestCall:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        return RestCall(self._service, request, keyspace, timeout_of(request, query, self._limits))


def snapshot_in(query: Mapping[str, bytes], service: DataService, cluster: str, keyspace: str) -> SnapshotToken | None:
    """The ?snapshot= of a read. Shards see only revisions, so its cluster and keyspace must be checked here."""
    if "snapshot" not in query:
        return None
    if "revision" in query or query.get("consistency") == b"stale":
        raise Invalid("the snapshot cannot be combined with revision or consistency=stale")
    token = SnapshotToken.decode(query["snapshot"].decode("latin-1"))
    number = service.routes()[1].get(keyspace)
    if number is None:  # NOT_FOUND would read as a missing key
        raise Unavailable(f"the keyspace {keyspace!r} does not exist, or this node does not know it yet")
    if token.origin != origin_of(cluster, number):
        raise Invalid("the snapshot belongs to another cluster or keyspace")
    return token
