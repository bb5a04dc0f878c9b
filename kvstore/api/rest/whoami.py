"""GET /v1/whoami: the caller's name, role and grants."""

from __future__ import annotations

from aiohttp import web

from kvstore.api.http.encoding import bytes_field, document
from kvstore.api.http.identity import AUTHENTICATOR, principal_of
from kvstore.api.rest.arguments import query_of


async def whoami(request: web.Request) -> web.Response:
    query_of(request, frozenset())
    principal = principal_of(request)
    grants = [
        {"keyspace": grant.keyspace, "access": grant.access, **bytes_field("prefix", grant.prefix)}
        for grant in principal.grants
    ]
    enabled = AUTHENTICATOR in request.app and request.app[AUTHENTICATOR].enabled
    return document(
        request, {"name": principal.name, "role": principal.role, "grants": grants, "authentication": enabled}
    )
