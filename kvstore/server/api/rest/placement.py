"""Placement endpoints: drain, scatter, settings and operator cancellation."""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from kvstore.base.documents.fields import between
from kvstore.base.errors import Invalid, NotFound
from kvstore.base.ids import NAME_PATTERN
from kvstore.base.limits import KIB
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.encoding import document
from kvstore.server.api.rest.arguments import decode_name, decode_percent, integer, query_of, segment_of
from kvstore.server.gossip.member import LABEL_LENGTH_MAX
from kvstore.server.service.protocol import Placement

_BODY_BYTES_MAX = 64 * KIB
_ID_MAX = (1 << 63) - 1
_SHARDS_MAX = 4_096
_ShardId = Annotated[int | float, between(1, _ID_MAX)]  # 2.0 is an integer in JSON
_decode_changes = msgspec.json.Decoder(dict[str, bool | int | float | None]).decode


class ScatterBody(msgspec.Struct, forbid_unknown_fields=True):
    """Selects shards by id or by keyspace."""

    shards: Annotated[list[_ShardId], msgspec.Meta(max_length=_SHARDS_MAX)] = []
    keyspace: Annotated[str, msgspec.Meta(pattern=NAME_PATTERN)] | None = None


_decode_scatter = msgspec.json.Decoder(ScatterBody).decode


class PlacementEndpoint:
    def __init__(self, placement: Placement, *, bodies: BodyReader) -> None:
        self._placement = placement
        self._bodies = bodies

    async def drain(self, request: web.Request) -> web.Response:
        return document(request, await self._placement.drain(_name_of(request), host=is_host(request)))

    async def undrain(self, request: web.Request) -> web.Response:
        return document(request, await self._placement.undrain(_name_of(request), host=is_host(request)))

    async def drain_progress(self, request: web.Request) -> web.Response:
        return document(request, await self._placement.drain_progress(_name_of(request), host=is_host(request)))

    async def settings(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._placement.settings())

    async def set_settings(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        data = await self._bodies.read(request, _BODY_BYTES_MAX, "body")
        changes: dict[str, Any] = decode_json(_decode_changes, data, "body")
        if not changes:
            raise Invalid("specify at least one setting")
        return document(request, await self._placement.set_settings(changes))

    async def scatter(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        data = await self._bodies.read(request, _BODY_BYTES_MAX, "body")
        body = decode_json(_decode_scatter, data, "body")
        if bool(body.shards) == (body.keyspace is not None):
            raise Invalid("specify either shards or a keyspace")
        shards = [int(shard) for shard in body.shards]
        if shards != body.shards or not all(0 < shard <= _ID_MAX for shard in shards):
            raise Invalid("malformed body: a shard id must be a positive integer")
        return document(request, await self._placement.scatter(shards, body.keyspace))

    async def cancel_operator(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        operator = integer(segment_of(request, 3), "the operator's id", low=1, high=_ID_MAX)
        return document(request, await self._placement.cancel_operator(operator))


def _name_of(request: web.Request) -> str:
    query_of(request, frozenset())
    return member_or_host(request)


def is_host(request: web.Request) -> bool:
    """Whether the path is under /v1/hosts instead of /v1/members."""
    return decode_percent(segment_of(request, 2), "path") == b"hosts"


def member_or_host(request: web.Request) -> str:
    """The name in the path. A host label may be any printable text. Raises NotFound."""
    if not is_host(request):
        return decode_name(segment_of(request, 3), "member")
    host = decode_percent(segment_of(request, 3), "host").decode("utf-8", "replace")
    if len(host) > LABEL_LENGTH_MAX or not host.isprintable():
        raise NotFound(f"there is no host {host[:LABEL_LENGTH_MAX]!r}")
    return host
