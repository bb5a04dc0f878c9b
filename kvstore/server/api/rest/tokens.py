"""Credentials: /v1/tokens manages them, /v1/policy exports and imports them, and /v1/whoami shows the caller's."""

from typing import cast

import msgspec
from aiohttp import web

from kvstore.base import documents
from kvstore.base.errors import Invalid, NotFound
from kvstore.base.limits import KIB, REQUEST_BYTES_MAX
from kvstore.base.policy_document import CredentialUpdate, Grants, NewCredential, PolicyDocument, Rotation
from kvstore.server.api.http.body import BodyReader, decode_json
from kvstore.server.api.http.encoding import bytes_field, document
from kvstore.server.api.http.identity import AUDITED, AUTHENTICATOR, principal_of
from kvstore.server.api.rest.arguments import decode_name, query_of, segment_of
from kvstore.server.meta.policy_edits import NO_CREDENTIAL
from kvstore.server.service.protocol import Credentials

_BODY_BYTES_MAX = 256 * KIB


class TokenEndpoint:
    def __init__(self, credentials: Credentials, *, bodies: BodyReader) -> None:
        self._credentials = credentials
        self._bodies = bodies

    async def listing(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return _uncached(request, await self._credentials.all())

    async def create(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        new = await self._body(request, NewCredential)
        _audit_grants(request, added=new.grants)
        return _uncached(request, await self._credentials.create(new))

    async def revoke(self, request: web.Request) -> web.Response:
        return document(request, await self._credentials.revoke(_name(request)))

    async def update(self, request: web.Request) -> web.Response:
        name = _name(request)
        update = await self._body(request, CredentialUpdate)
        _audit_grants(request, added=update.add_grants, removed=update.remove_grants)
        return _uncached(request, await self._credentials.update(name, update))

    async def rotate(self, request: web.Request) -> web.Response:
        name = _name(request)
        rotation = await self._body(request, Rotation, default=b"{}")
        return _uncached(
            request, await self._credentials.rotate(name, rotation.grace_seconds, rotation.expires_seconds)
        )

    async def export_policy(self, request: web.Request) -> web.Response:
        query_of(request, frozenset())
        return _uncached(request, msgspec.to_builtins(await self._credentials.export_policy()))

    async def import_policy(self, request: web.Request) -> web.Response:
        dry_run = query_of(request, frozenset({"dry_run"})).get("dry_run", b"false")
        if dry_run not in (b"true", b"false"):
            raise Invalid("dry_run must be true or false")
        policy = await self._body(request, PolicyDocument, REQUEST_BYTES_MAX)
        return document(request, await self._credentials.import_policy(policy, dry_run=dry_run == b"true"))

    async def _body[T](
        self, request: web.Request, kind: type[T], bytes_max: int = _BODY_BYTES_MAX, *, default: bytes = b""
    ) -> T:
        data = await self._bodies.read(request, bytes_max, "body")
        return decode_json(msgspec.json.Decoder(kind).decode, data or default, "body")


def _name(request: web.Request) -> str:
    query_of(request, frozenset())
    try:
        return decode_name(segment_of(request, 3), "credential")
    except NotFound:
        raise NotFound(NO_CREDENTIAL) from None


def _audit_grants(request: web.Request, **fields: Grants) -> None:
    request[AUDITED] = {name: list(map(str, grants)) for name, grants in fields.items() if grants}


def _uncached(request: web.Request, body: object) -> web.Response:
    response = document(request, body)
    response.headers["Cache-Control"] = "no-store"
    return response


async def whoami(request: web.Request) -> web.Response:
    query_of(request, frozenset())
    principal = principal_of(request)
    grants = [
        cast(
            documents.Grant, {"keyspace": grant.keyspace, "access": grant.access, **bytes_field("prefix", grant.prefix)}
        )
        for grant in principal.grants
    ]
    enabled = AUTHENTICATOR in request.app and request.app[AUTHENTICATOR].enabled
    return document(
        request, documents.Caller(name=principal.name, role=principal.role, grants=grants, authentication=enabled)
    )
