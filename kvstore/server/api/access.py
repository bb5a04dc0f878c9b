"""Authenticates each HTTP request, applies its rule from `routes`, and audits administrative actions.

Invariant: no handler runs before its rule has passed.
Invariant: a long-running response ends within RECHECK_SECONDS of this node learning that its caller has lost access.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from urllib.parse import unquote, unquote_to_bytes

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from kvstore.base.errors import Forbidden, KVError, Unauthenticated
from kvstore.base.origins import RESTORE_HEADER
from kvstore.server.api.http.identity import (
    AUDITED,
    CALLER,
    PRINCIPAL_HEADER,
    RECHECK,
    caller_of,
    identify,
    watch_access,
)
from kvstore.server.api.http.sockets import reset
from kvstore.server.api.rest.admin import shard_of
from kvstore.server.api.routes import ROUTES, RULES, Need, route_name
from kvstore.server.router.forward import SIGNATURE_HEADER
from kvstore.server.service.audit import Field
from kvstore.server.service.authenticator import Authenticator, Caller
from kvstore.server.service.denials import lacks_grant
from kvstore.server.service.protocol import DataService

_NO_ROUTE = "unknown route"
_STREAM = "GET /v1/stream"
_BACKUP = "GET /v1/shards/{id}/backup"
_EVENTS = "GET /v1/events"
_ROUTE_POLL = "GET /v1/routes"
_READING_PATHS = ("/v1/watch/", "/v1/snapshots/")  # with any method
_RESTORE_PATH = "/v1/restore/"


class _Named(msgspec.Struct):
    """The only field of a response that is audited: the name of what was created."""

    name: str


class AccessControl:
    def __init__(self, authenticator: Authenticator, service: DataService) -> None:
        self._authenticator = authenticator
        self._service = service

    async def handle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        authenticator = self._authenticator
        audited = authenticator.enabled or authenticator.audit.path is not None
        if not audited and SIGNATURE_HEADER not in request.headers and RESTORE_HEADER not in request.headers:
            return await handler(request)
        resource = request.match_info.route.resource
        route = _NO_ROUTE if resource is None else route_name(request.method, resource.canonical)
        need = Need.IDENTITY if resource is None else RULES.get(route)
        if need in (Need.NOTHING, Need.CLUSTER_SECRET):
            try:
                return await handler(request)
            except Unauthenticated as error:
                authenticator.denied(Caller(request.remote or ""), route, error)
                raise
        request[CALLER] = caller = self._identify(request, route)
        if authenticator.enabled:
            try:
                self._check(request, route, need)
            except Unauthenticated:
                authenticator.limit_failures(caller)
                raise
            if need is not Need.GRANT:  # for those, the service does both
                authenticator.count_anonymous(caller)
                check: Callable[[web.Request], None] = partial(self._check, route=route, need=need)
                request[RECHECK] = check
            if route in (_BACKUP, _EVENTS, _ROUTE_POLL):  # a stream closes itself, after answering the frames in flight
                handler = partial(_while_allowed, handler=handler, streaming=route != _ROUTE_POLL)
        if audited and need in (Need.ADMIN, Need.SHARD_GRANT) and not ROUTES[route].periodic:
            return await self._audited(request, handler, route)
        return await handler(request)

    def _identify(self, request: web.Request, route: str) -> Caller:
        signature = request.headers.get(SIGNATURE_HEADER)
        if signature is not None and route in (_STREAM, _BACKUP):
            name = unquote(request.headers.get(PRINCIPAL_HEADER, ""))
            path = request.path.encode("ascii", "replace").decode()
            return self._authenticator.peer(request.remote or "", signature, path, name)
        caller = identify(self._authenticator, request.headers, request.transport)
        return msgspec.structs.replace(caller, restores=True) if RESTORE_HEADER in request.headers else caller

    def _check(self, request: web.Request, route: str, need: Need | None) -> None:
        caller = caller_of(request)
        try:
            principal = self._authenticator.principal(caller)
            if caller.proof is None and route in ROUTES and ROUTES[route].changes_credentials:
                raise Unauthenticated("changing credentials requires an admin token, even with --auth-mode accept")
            match need:
                case Need.IDENTITY:
                    return
                case Need.GRANT:
                    if principal.has_grant(keyspace := request.match_info["keyspace"], "read"):
                        return
                    raise _without_grant(request, keyspace)
                case Need.SHARD_GRANT:
                    allowed = self._service.acting_for(caller).may_back_up(shard_of(request))
                    reason = "a backup requires read access to the whole keyspace"
                case Need.MONITOR:
                    allowed, reason = principal.role in ("monitor", "admin"), "this requires the monitor or admin role"
                case Need.ADMIN:
                    allowed, reason = principal.role == "admin", "this requires the admin role"
                case _:
                    allowed, reason = False, "this route has no access rule"
            if not allowed:
                raise Forbidden(reason)
        except KVError as error:
            self._authenticator.denied(caller, route, error)
            raise

    async def _audited(self, request: web.Request, handler: Handler, route: str) -> web.StreamResponse:
        caller = caller_of(request)
        fields: dict[str, Field] = {"action": route, "path": request.path, "outcome": "unknown"}
        try:
            response = await handler(request)
            fields["outcome"] = "OK" if response.status < 400 else str(response.status)
            if isinstance(response, web.Response) and isinstance(response.body, bytes):
                codec = msgspec.json if response.content_type == "application/json" else msgspec.msgpack
                with contextlib.suppress(msgspec.DecodeError):
                    fields["name"] = codec.decode(response.body, type=_Named).name
            return response
        except KVError as error:
            fields["outcome"] = error.code.name
            raise
        finally:
            fields |= request.get(AUDITED, {})
            if "/tokens/" in route and fields["outcome"] != "OK":
                del fields["path"]  # the caller may have given a token in place of its name
            self._authenticator.audit.record(
                "backup" if route == _BACKUP else "admin", principal=caller.name, address=caller.address, **fields
            )


def _without_grant(request: web.Request, keyspace: str) -> Forbidden:
    """For a caller that has none on the keyspace. Its body and query are not read, so only the path names a key."""
    key = unquote_to_bytes(request.rel_url.raw_path.split("/", 4)[-1]) if "key" in request.match_info else None
    only_reads = request.method in ("GET", "HEAD") or request.path.startswith(_READING_PATHS)
    if request.path.startswith(_RESTORE_PATH):
        return lacks_grant(keyspace, ("admin", b"", b""))
    return lacks_grant(keyspace, ("read" if only_reads else "write", key, None))


async def _while_allowed(request: web.Request, *, handler: Handler, streaming: bool) -> web.StreamResponse:
    """Cancel the handler when its caller loses access."""
    errors: list[KVError] = []

    def cancel(error: KVError) -> None:
        errors.append(error)
        scope.reschedule(0)

    try:
        async with asyncio.timeout(None) as scope:
            with watch_access(request, cancel):
                return await handler(request)
    except TimeoutError:
        if not errors:
            raise
    if streaming and request.transport is not None:  # too late for an error status; also discard unsent data
        reset(request.transport)
    raise errors.pop()
