"""Stops web pages from using a node through their visitor's browser: cross-origin requests and DNS rebinding.

A page that points its own DNS name at the node is same-origin to the browser, and only `Host` gives it away.

Invariant: a request with an `Origin` is served only if that is the node's own origin or an allowed one.
Invariant: an anonymous plaintext request that a page could have sent gets no data under a name that a stranger can own.
Invariant: nothing that a page can set or remove counts in its favour, such as `User-Agent` or `X-Forwarded-Host`.
"""

import asyncio
import ipaddress
import re
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from functools import lru_cache

from aiohttp import web

from kvstore.base.errors import Forbidden, KVError
from kvstore.base.origins import PROGRAM_HEADER, normalize_origin
from kvstore.server.admin.peers.peer_api import FOUNDING_PATH
from kvstore.server.api.http.identity import identify
from kvstore.server.config.node import EtcdAddress, NodeConfig
from kvstore.server.service.authenticator import Authenticator

GUARD_HEADERS = ("Host", "Origin", "Sec-Fetch-Site", "Sec-Fetch-Mode", "Sec-WebSocket-Key", PROGRAM_HEADER)
"""Every header that `BrowserGuard.check` reads, besides `Authorization`."""

RESPONSE_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
"""Defaults for every response: a cached read is not linearizable, and a value must not be loaded as a script."""

HOSTS_CACHED = 64

_PROBES = frozenset({"/healthz", "/readyz", "/health", "/livez", "/version", FOUNDING_PATH})  # they serve no data
_LOCAL_DOMAINS = (".local", ".internal", ".home.arpa", ".test")  # reserved: the public DNS never delegates them
_OTHER_SITES = ("cross-site", "same-site")
_PORT = re.compile(r":[0-9]*\Z")


class _Owner(Enum):
    """Who decides where a host name points."""

    OPERATOR = auto()
    LOCAL_NETWORK = auto()
    ANYONE = auto()


class BrowserGuard:
    """`addresses` are the node's own, as HOST:PORT. Raises ValueError for a malformed origin."""

    def __init__(
        self,
        allowed_origins: Iterable[str] = (),
        addresses: Iterable[str] = (),
        authenticator: Authenticator | None = None,
    ) -> None:
        self._origins = frozenset(map(normalize_origin, allowed_origins))
        self._authenticator = authenticator
        authorities = ("localhost", *addresses, *(origin.partition("://")[2] for origin in self._origins))
        names = frozenset(map(_host_name, authorities))
        self._owner = lru_cache(HOSTS_CACHED)(lambda host: _owner(host, names))

    @classmethod
    def of(cls, config: NodeConfig, authenticator: Authenticator | None = None) -> BrowserGuard:
        etcd = (one.address for one in (*config.etcd_listeners, *map(EtcdAddress.parse, config.etcd_advertise)))
        return cls(config.allowed_origins, (config.listen, config.advertise_address, *etcd), authenticator)

    def check(
        self, headers: Mapping[str, str], method: str, path: str, transport: asyncio.BaseTransport | None
    ) -> None:
        """Raises Forbidden."""
        self.check_origin(headers)
        host = headers.get("Host", "")
        if (owner := self._owner(host)) is _Owner.OPERATOR:
            return
        # A browser adds `Origin` to every WebSocket handshake, and to every method but GET and HEAD.
        if "Origin" in headers:
            is_safe = headers["Origin"] in self._origins
        else:
            is_safe = owner is _Owner.LOCAL_NETWORK or method not in ("GET", "HEAD") or "Sec-WebSocket-Key" in headers
        if not (is_safe or PROGRAM_HEADER in headers or path in _PROBES or self._is_vouched_for(headers, transport)):
            raise Forbidden(
                f"this node does not know the host name in {host[:100]!r} (DNS rebinding protection): use its IP "
                f"address, or add http://{host[:100]} to its --allowed-origins. A program can instead send the header "
                f"`{PROGRAM_HEADER}: 1`"
            )

    def check_origin(self, headers: Mapping[str, str]) -> None:
        """Enough where no data is served. Raises Forbidden."""
        if "Origin" in headers:
            origin, host = headers["Origin"], headers.get("Host", "").lower()
            if origin not in self._origins and origin.lower() not in (f"http://{host}", f"https://{host}"):
                raise Forbidden(f"the origin {origin[:100]!r} is not allowed; add it to --allowed-origins")
        elif headers.get("Sec-Fetch-Site") in _OTHER_SITES and headers.get("Sec-Fetch-Mode") != "navigate":
            raise Forbidden("a page of another origin may not embed this node's responses")

    def preflight(self, request: web.Request) -> web.Response | None:
        """The response to an allowed origin's CORS preflight, or None for any other request."""
        if request.method != "OPTIONS" or request.headers.get("Origin") not in self._origins:
            return None
        headers = {
            "Access-Control-Allow-Methods": "GET, HEAD, PUT, POST, PATCH, DELETE",
            "Access-Control-Allow-Headers": "*, Authorization",  # the wildcard excludes it
            "Access-Control-Max-Age": "600",
        }
        return web.Response(status=204, headers=headers)

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """For `on_response_prepare`, which covers streamed responses too."""
        for name, value in RESPONSE_HEADERS.items():
            response.headers.setdefault(name, value)
        origin = request.headers.get("Origin", "")
        if origin in self._origins:
            response.headers["Access-Control-Allow-Origin"] = origin
            response.headers["Access-Control-Expose-Headers"] = "*"
            response.headers.add("Vary", "Origin")

    def _is_vouched_for(self, headers: Mapping[str, str], transport: asyncio.BaseTransport | None) -> bool:
        """By the node's certificate, which a browser has compared with the name, or by the caller's credential."""
        if transport is not None and not transport.is_closing() and transport.get_extra_info("ssl_object") is not None:
            return True
        if (authenticator := self._authenticator) is None:
            return False
        if authenticator.required:  # every route that serves data asks for one
            return True
        caller = identify(authenticator, headers, None)
        try:
            authenticator.principal(caller)
        except KVError:
            return False
        return caller.proof is not None


def _owner(host: str, own_names: frozenset[str]) -> _Owner:
    name = _host_name(host)
    if name in own_names or name.endswith(".localhost"):
        return _Owner.OPERATOR
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return _Owner.LOCAL_NETWORK if "." not in host or name.endswith(_LOCAL_DOMAINS) else _Owner.ANYONE
    return _Owner.OPERATOR


def _host_name(authority: str) -> str:
    return _PORT.sub("", authority).strip("[]").removesuffix(".").lower()
