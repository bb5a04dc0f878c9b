"""POST /v1/members/{name}/defrag: return a node's unused disk space to the file system."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.http.encoding import document
from kvstore.api.rest.arguments import decode_name, query_of, segment_of
from kvstore.service.protocol import Admin


class DefragEndpoint:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def post(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return document(request, await self._admin.defragment(decode_name(segment_of(request, 3), "member")))
