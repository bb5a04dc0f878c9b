"""POST /v1/shards/{id}/check: compare the replicas of a shard now."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.admin import shard_of
from kvstore.api.arguments import query_of
from kvstore.api.encoding import document
from kvstore.router.protocol import Admin


class ConsistencyEndpoint:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def check(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._admin.check_consistency(shard_of(request)))
