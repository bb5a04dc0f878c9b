"""Stops web pages from using a node through their visitor's browser: cross-origin requests and DNS rebinding.

A page that points its own DNS name at the node is same-origin to the browser, and only `Host` gives it away. Programs
reach nodes under any name (proxies, Kubernetes services), so `Host` is checked for browsers only.

Invariant: a request with an `Origin` is served only if that is the node's own origin or an allowed one.
Invariant: `X-Forwarded-*` and `Forwarded` are never trusted: a same-origin page can set them.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping

from aiohttp import web

from kvstore.base.errors import Forbidden
from kvstore.base.origins import normalize_origin

GUARD_HEADERS = ("Host", "Origin", "User-Agent", "Accept-Language", "Sec-Fetch-Site", "Sec-Fetch-Mode", "Upgrade")
"""Every header that `BrowserGuard.check` reads."""

RESPONSE_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
"""Defaults for every response: a cached read is not linearizable, and a value must not be loaded as a script."""

_OTHER_SITES = ("cross-site", "same-site")
_PORT = re.compile(r":[0-9]*\Z")


class BrowserGuard:
    """`addresses` are the node's own, as HOST:PORT. Raises ValueError for a malformed origin."""

    def __init__(self, allowed_origins: Iterable[str] = (), addresses: Iterable[str] = ()) -> None:
        self._origins = frozenset(map(normalize_origin, allowed_origins))
        authorities = ("localhost", *addresses, *(origin.partition("://")[2] for origin in self._origins))
        self._names = frozenset(map(_host_name, authorities))

    def check(self, headers: Mapping[str, str]) -> None:
        """Raises Forbidden."""
        origin = headers.get("Origin")
        if origin is not None:
            if origin in self._origins:
                return
            host = headers.get("Host", "").lower()
            if origin.lower() not in (f"http://{host}", f"https://{host}"):
                raise Forbidden(f"the origin {origin[:100]!r} is not allowed; add it to --allowed-origins")
        elif headers.get("Sec-Fetch-Site") in _OTHER_SITES and headers.get("Sec-Fetch-Mode") != "navigate":
            raise Forbidden("a page of another origin may not embed this node's responses")
        if _is_browser(headers) and not self._is_trusted(host := headers.get("Host", "")):
            raise Forbidden(
                f"browsers may not reach this node as {host[:100]!r} (DNS rebinding protection); "
                "use its IP address, or add the page's origin to --allowed-origins"
            )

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

    def _is_trusted(self, host: str) -> bool:
        """Whether a stranger's DNS server has no say in where this host points."""
        name = _host_name(host)
        if name in self._names or name.endswith(".localhost"):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def _host_name(authority: str) -> str:
    return _PORT.sub("", authority).strip("[]").removesuffix(".").lower()


def _is_browser(headers: Mapping[str, str]) -> bool:
    """A same-origin GET over plain HTTP has neither `Origin` nor `Sec-Fetch-*`, so weaker signs count too."""
    if "Sec-Fetch-Site" in headers:
        return True
    if "Accept-Language" in headers and "Sec-Fetch-Mode" not in headers:  # Node.js sends both; a page cannot add Sec-*
        return True
    agent = headers.get("User-Agent", "")
    if "Origin" in headers:  # some WebSocket libraries send one; a page cannot remove a handshake's User-Agent
        return bool(agent) or "Upgrade" not in headers
    return agent.startswith("Mozilla/") and "PowerShell" not in agent and "(compatible;" not in agent
