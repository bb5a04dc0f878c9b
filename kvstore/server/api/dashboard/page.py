"""Assembles the dashboard from this package's assets on first use, and serves it.

Invariant: the Content-Security-Policy allows only the inline style and script, by hash, and connections only to this
           node.
"""

import base64
import hashlib
import json
from dataclasses import asdict
from functools import cache
from importlib import resources

from aiohttp import web

from kvstore.server.api.dashboard.warn_levels import WARN

WRITES = web.AppKey("dashboard_writes", bool)  # in the page, because a caller without a role gets no event feed
STYLES = ("theme.css", "page.css", "runs.css")
SCRIPTS = (
    "dom.js",
    "exact.js",
    "feed.js",
    "login.js",
    "places.js",
    "actions.js",
    "chart.js",
    "ribbon.js",
    "nodes.js",
    "shards.js",
    "archives.js",
    "tenants.js",
    "activity.js",
    "key_feed.js",
    "key_details.js",
    "key_editor.js",
    "browser.js",
    "runs.js",
    "run_timeline.js",
    "run_actions.js",
    "run_streams.js",
    "run_search.js",
    "schedules.js",
    "page.js",
)
_SCRIPT = '(() => {\n"use strict";\nconst WARN = %s, WRITES = %s;\n%s\n})();\n'


async def handle(request: web.Request) -> web.Response:
    body, headers = _page(request.app[WRITES])
    if request.headers.get("If-None-Match") == headers["ETag"]:
        return web.Response(status=304, headers=headers)
    return web.Response(body=body, content_type="text/html", charset="utf-8", headers=headers)


@cache
def _page(writes: bool) -> tuple[bytes, dict[str, str]]:
    """The response body and headers."""
    style = "\n" + "\n".join(map(_asset, STYLES))
    script = "\n" + _SCRIPT % (json.dumps(asdict(WARN)), json.dumps(writes), "\n".join(map(_asset, SCRIPTS)))
    body = _asset("page.html").replace("{{STYLE}}", style).replace("{{SCRIPT}}", script).encode()
    policy = (
        "default-src 'none'",
        f"script-src {_hash(script)}",
        f"style-src {_hash(style)}",
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
    return body, {
        "Content-Security-Policy": "; ".join(policy),
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-cache",
        "ETag": f'"{hashlib.sha256(body).hexdigest()[:32]}"',
    }


def _asset(name: str) -> str:
    return resources.files("kvstore.server.api.dashboard").joinpath(name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    """The Content-Security-Policy hash of an inline script or style."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
