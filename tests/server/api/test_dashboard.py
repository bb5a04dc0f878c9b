"""The dashboard at /: its response headers, and that the page is self-contained.

The tests inspect a real server's response. See test_dashboard_browser for tests in a browser.
"""

import base64
import hashlib
import re

from tests.server.api.conftest import Served


async def test_the_policy_allows_the_pages_own_script_and_style_and_nothing_else(api: Served) -> None:
    response, body = await api.call("GET", "/")
    assert (response.status, response.content_type, response.charset) == (200, "text/html", "utf-8")
    policy = dict(part.split(" ", 1) for part in response.headers["Content-Security-Policy"].split("; "))
    for tag, directive in (("script", "script-src"), ("style", "style-src")):
        (text,) = re.findall(rf"<{tag}>(.*?)</{tag}>".encode(), body, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text).digest()).decode()
        assert policy[directive] == f"'sha256-{digest}'"
    assert policy["default-src"] == "'none'"
    assert policy["connect-src"] == "'self'"
    assert "unsafe" not in response.headers["Content-Security-Policy"]


async def test_the_page_names_no_other_host(api: Served) -> None:
    _, body = await api.call("GET", "/")
    assert b"{{" not in body
    found = re.findall(rb"(?:https?:)?//[a-z][a-z0-9.-]+", body)
    assert set(found) <= {b"http://www.w3.org"}, found
    assert not re.search(rb"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(| style=\"", body)


async def test_a_cached_page_is_not_modified(api: Served) -> None:
    response, _ = await api.call("GET", "/")
    tag = response.headers["ETag"]
    response, body = await api.call("GET", "/", headers={"If-None-Match": tag})
    assert (response.status, body) == (304, b"")
    response, body = await api.call("GET", "/", headers={"If-None-Match": '"another"'})
    assert response.status == 200
    response, body = await api.call("HEAD", "/")
    assert (response.status, body) == (200, b"")
