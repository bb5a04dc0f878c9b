"""POST /v1/shards/{id}/check: compare the replicas of a shard now."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.http.encoding import document
from kvstore.api.rest.admin import shard_of
from kvstore.api.rest.arguments import query_of
from kvstore.service.protocol import Admin


class ConsistencyEndpoint:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def check(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._admin.check_consistency(shard_of(request)))
