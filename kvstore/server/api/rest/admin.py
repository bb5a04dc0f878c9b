"""Endpoints for cluster status, health, membership and shard administration.

Invariant: /healthz checks only that the process responds (liveness). /readyz checks that the node can commit and read
           (readiness).
"""

import re
from base64 import b64decode
from collections.abc import Callable
from dataclasses import asdict
from typing import Annotated, Any

import msgspec
from aiohttp import web
from prometheus_client.exposition import choose_encoder

from kvstore.base import documents
from kvstore.base.errors import Invalid, NotFound, ShareExceeded, Unavailable
from kvstore.base.ids import NAME_PATTERN
from kvstore.base.limits import KIB, ROUTES_WAIT_MS_MAX, Limits
from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.connection import claim_share, is_over_limit, until_eof
from kvstore.server.api.http.connection_slots import OVER_SHARE
from kvstore.server.api.http.encoding import document, route_document
from kvstore.server.api.http.identity import AUTHENTICATOR, principal_of
from kvstore.server.api.rest.arguments import (
    decode_name,
    flag_in,
    integer,
    integer_in,
    query_of,
    segment_of,
)
from kvstore.server.api.rest.placement import is_host, member_or_host
from kvstore.server.metrics import Metrics
from kvstore.server.service import shown
from kvstore.server.service.protocol import Admin, DataService

_ADMIN_BODY_BYTES_MAX = 64 * KIB
_NO_PARAMETERS: frozenset[str] = frozenset()
_NODE_ID = re.compile("[0-9a-f]{32}")
_FIRST_ROUTES_WAITS = 6  # a node that has just joined gets its first routes within a few rounds of gossip
_VERSION_MAX = (1 << 63) - 1


Filled = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


class JoinBody(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[str, msgspec.Meta(pattern=NAME_PATTERN)]
    node_id: Filled
    address: Filled
    labels: dict[str, str] = {}


class SplitBody(msgspec.Struct, forbid_unknown_fields=True):
    """The split key, as text or base64. Without one, the shard is split in the middle of its data."""

    at: str | None = None
    at_base64: str | None = None


class MergeBody(msgspec.Struct, forbid_unknown_fields=True):
    """If set, `absorb` must be the right neighbour's id, so a retried request merges only once."""

    absorb: Annotated[int, msgspec.Meta(ge=0)] | None = None


class NodeBody(msgspec.Struct, forbid_unknown_fields=True):
    node: Filled


class AdminEndpoint:
    """Status and administration handlers."""

    def __init__(
        self,
        service: DataService,
        admin: Admin,
        *,
        limits: Limits,
        metrics: Metrics,
        bodies: BodyReader,
        node_name: str,
        cluster_id: str,
    ) -> None:
        self._service = service
        self._admin = admin
        self._limits = limits
        self._metrics = metrics
        self._bodies = bodies
        self._node_name = node_name
        self._cluster_id = cluster_id

    # -- listings

    async def routes(self, request: web.Request) -> web.Response:
        query = query_of(request, frozenset({"keyspace", "version", "wait_ms"}))
        wait_ms = integer_in(query, "wait_ms", 0, low=0, high=ROUTES_WAIT_MS_MAX)
        if "version" in query:
            version = integer_in(query, "version", 0, low=0, high=_VERSION_MAX)
            if wait_ms and not claim_share(request, request.query.get("keyspace", "")[:200]):
                raise ShareExceeded(OVER_SHARE)
            async with until_eof(request):
                await self._service.wait_routes(version, wait_ms / 1_000)
        elif wait_ms:
            raise Invalid("wait_ms requires the version parameter")
        for _attempt in range(_FIRST_ROUTES_WAITS):
            known_version, _, known = self._service.routes()
            if known:
                break
            await self._service.wait_routes(known_version, 0.5)
        routing = shown.routes(principal_of(request), self._service.routing())
        names = {number: name for name, number in routing.keyspaces.items()}
        alive = dict(routing.nodes)  # a route keeps its last leader until another is elected
        shards = [route_document(route, names.get(route.keyspace, str(route.keyspace))) for route in routing.routes]
        for shard in shards:
            if shard["leader"] not in alive:
                shard.update({"term": 0, "leader": None, "address": None})
        if "keyspace" in query:
            wanted = query["keyspace"].decode("utf-8", "replace")
            if wanted not in routing.keyspaces and routing.all_known:
                raise NotFound(f"there is no keyspace {wanted[:64]!r}")
            shards = [shard for shard in shards if shard["keyspace"] == wanted]
        if not shards and ("keyspace" in query or not routing.filtered):  # every keyspace has a shard
            raise Unavailable("this node has not learned the routes yet")
        answer: documents.Routes = {
            "version": routing.version,
            "shards": shards,
            "nodes": [{"name": name, "address": address} for name, address in routing.nodes],
            "cluster_id": self._cluster_id,
            "cluster_version": self._admin.archives.cluster_version(),
            "time_ms": self._admin.archives.time_ms(),
        }
        if offset_ms := self._service.time_corrections.last.offset_ms:
            answer["time_offset_ms"] = offset_ms
        site = self._admin.sites.site
        if site.role != "active":
            answer["role"] = site.role
        if site.archive:
            answer["paired"], answer["closed"] = site.archive, self._admin.sites.is_closed
        if site.period:
            answer["period"] = site.period
        return document(request, answer)

    async def members(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        return document(request, await self._admin.members())

    async def shards(self, request: web.Request) -> web.Response:
        rows = await self._report(request, "/v1/shards", self._admin.shards)
        return document(request, shown.shards(principal_of(request), rows, self._service.routing()))

    async def operators(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        return document(request, shown.operators(principal_of(request), await self._admin.operators()))

    async def status(self, request: web.Request) -> web.Response:
        status = await self._report(request, "/v1/status", self._admin.status)
        return document(request, shown.status(principal_of(request), status))

    async def _report(self, request: web.Request, path: str, own: Callable[[], object]) -> Any:
        if "member" not in query_of(request, frozenset({"member"})):
            return own()
        return await self._admin.member_report(_member_of(request), path)

    async def time(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        return document(request, await self._admin.store_time.show())

    async def correct_time(self, request: web.Request) -> web.Response:
        query = query_of(request, frozenset({"offset_ms"}))
        limit_ms = DURATION_SECONDS_MAX * 1_000
        offset_ms = integer_in(query, "offset_ms", 0, low=-limit_ms, high=limit_ms)
        await self._bodies.require_empty(request)
        return document(request, await self._admin.store_time.correct(offset_ms if "offset_ms" in query else None))

    async def limits(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        return document(request, asdict(self._limits))

    # -- health

    async def healthz(self, request: web.Request) -> web.Response:
        return document(request, documents.Alive(status="alive", node=self._node_name))

    async def readyz(self, request: web.Request) -> web.Response:
        authenticator = request.app.get(AUTHENTICATOR)
        if authenticator is not None and authenticator.required and authenticator.policy.current is None:
            raise Unavailable("this node has not received the access policy yet")
        if is_over_limit(request):
            raise Unavailable("this node has reached its limit of client connections")
        # Other parameters are ignored, as probes may add their own.
        partial, active = (request.query.get(name, "false") for name in ("partial", "active"))
        if not {partial, active} <= {"true", "false"}:
            raise Invalid("partial and active must be true or false")
        self._admin.sites.require_informed()
        if active == "true":
            self._admin.sites.require_serving()
        return document(request, await self._admin.ready(partial=partial == "true"))

    async def metrics(self, request: web.Request) -> web.Response:
        if "member" in request.query:
            return web.Response(text=await self._admin.member_report(_member_of(request), "/metrics"))
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        return web.Response(body=encode(self._metrics.registry), headers={"Content-Type": content_type})

    # -- changes

    async def join(self, request: web.Request) -> web.Response:
        body = await self._body(request, JoinBody)
        return document(
            request,
            await self._admin.join(name=body.name, node_id=body.node_id, address=body.address, labels=body.labels),
        )

    async def remove_node(self, request: web.Request) -> web.Response:
        query = query_of(request, frozenset({"node_id", "force"}))
        name = member_or_host(request)
        node_id = None
        if "node_id" in query:
            node_id = query["node_id"].decode("ascii", "replace")
            if not _NODE_ID.fullmatch(node_id):
                raise Invalid("node_id must be 32 hexadecimal digits")
        remove = self._admin.remove_host if is_host(request) else self._admin.remove_node
        return document(request, await remove(name, node_id, force=flag_in(query, "force")))

    async def transfer(self, request: web.Request) -> web.Response:
        shard = shard_of(request)
        body = await self._body(request, NodeBody)
        return document(request, await self._admin.transfer(shard, body.node))

    async def split(self, request: web.Request) -> web.Response:
        shard = shard_of(request)
        body = await self._body(request, SplitBody)
        if body.at is not None and body.at_base64 is not None:
            raise Invalid("specify at or at_base64, not both")
        key = None if body.at is None else body.at.encode()
        if body.at_base64 is not None:
            try:
                key = b64decode(body.at_base64, validate=True)
            except ValueError:
                raise Invalid("at_base64 is not base64") from None
        return document(request, await self._admin.split(shard, key))

    async def merge(self, request: web.Request) -> web.Response:
        shard = shard_of(request)
        body = await self._body(request, MergeBody)
        return document(request, await self._admin.merge(shard, body.absorb))

    async def add_replica(self, request: web.Request) -> web.Response:
        shard = shard_of(request)
        body = await self._body(request, NodeBody)
        return document(request, await self._admin.add_replica(shard, body.node))

    async def remove_replica(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        node = decode_name(segment_of(request, 5), "member")
        return document(request, await self._admin.remove_replica(shard_of(request), node))

    async def _body[T](self, request: web.Request, kind: type[T]) -> T:
        query_of(request, _NO_PARAMETERS)
        data = await self._bodies.read(request, _ADMIN_BODY_BYTES_MAX, "body")
        return decode_json(msgspec.json.Decoder(kind).decode, data, "body")

    async def check(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        return document(request, await self._admin.check_consistency(shard_of(request)))

    async def defrag(self, request: web.Request) -> web.Response:
        query_of(request, _NO_PARAMETERS)
        return document(request, await self._admin.defragment(decode_name(segment_of(request, 3), "member")))


def _member_of(request: web.Request) -> str:
    name = request.query["member"]
    if not re.fullmatch(NAME_PATTERN, name):
        raise Invalid(f"member must be a node's name, not {name[:64]!r}")
    return name


def shard_of(request: web.Request) -> int:
    return integer(segment_of(request, 3), "the shard's id", low=1, high=(1 << 63) - 1)
