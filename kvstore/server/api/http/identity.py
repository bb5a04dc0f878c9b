"""Reads a request's credentials, and gives handlers the caller that `access.AccessControl` accepted."""

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache

from aiohttp import web
from msgspec.structs import replace

from kvstore.base.errors import KVError
from kvstore.server.meta.policy import hash_token
from kvstore.server.service.authenticator import ANONYMOUS, Authenticator, Caller
from kvstore.server.service.principal import UNRESTRICTED, Principal

PRINCIPAL_HEADER = "Kv-Principal"  # percent-encoded; valid only with a peer's signature
RECHECK_SECONDS = 0.5

AUTHENTICATOR = web.AppKey("authenticator", Authenticator)
CALLER = web.RequestKey("caller", Caller)
AUDITED: web.RequestKey[dict[str, list[str]]] = web.RequestKey("audited")  # a handler's fields for its audit line
RECHECK: web.RequestKey[Callable[[web.Request], None]] = web.RequestKey("recheck")

_MAPPED = "::ffff:"  # precedes the address of an IPv4 client of a listener on [::]
_certificate_seconds = lru_cache(maxsize=1_024)(ssl.cert_time_to_seconds)


def identify(
    authenticator: Authenticator, headers: Mapping[str, str], transport: asyncio.BaseTransport | None
) -> Caller:
    """A token takes precedence over a client certificate."""
    peer = None if transport is None else transport.get_extra_info("peername")
    address = str(peer[0]).removeprefix(_MAPPED) if peer else ""
    if not authenticator.enabled:
        return Caller(address)
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return authenticator.caller(address, hash_token(token.strip()))
    if transport is not None and (certificate := transport.get_extra_info("peercert")):
        names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
        if len(names) == 1:
            return authenticator.caller(address, names[0], int(_certificate_seconds(certificate["notAfter"]) * 1_000))
    return Caller(address)


def caller_of(request: web.Request) -> Caller:
    caller: Caller = request.get(CALLER, ANONYMOUS)
    return caller


def note_connection(request: web.Request) -> None:
    """Add the address and port to the request's caller, also if authentication is off."""
    if peer := request.get_extra_info("peername"):
        request[CALLER] = replace(caller_of(request), address=str(peer[0]).removeprefix(_MAPPED), port=peer[1])


def principal_of(request: web.Request) -> Principal:
    """Raises Unauthenticated or Unavailable."""
    authenticator = request.app.get(AUTHENTICATOR)
    return UNRESTRICTED if authenticator is None else authenticator.principal(caller_of(request))


def recheck(request: web.Request) -> None:
    """Raises KVError if the caller may no longer make this request."""
    if RECHECK in request:
        request[RECHECK](request)


@contextlib.contextmanager
def watch_access(request: web.Request, on_lost: Callable[[KVError], None]) -> Iterator[None]:
    """Within the block, call `on_lost` once if the caller may no longer make this request."""
    if RECHECK not in request:
        yield
        return
    loop = asyncio.get_running_loop()

    async def watch() -> None:
        try:
            while True:
                await asyncio.sleep(RECHECK_SECONDS)
                recheck(request)
        except KVError as error:
            on_lost(error)

    task = loop.create_task(watch())
    try:
        yield
    finally:
        task.cancel()
