"""Serializes the fast path's HTTP responses directly to bytes.

Invariant: the status line and headers match aiohttp's on a keep-alive connection. A test compares them.
"""

import time
from email.utils import formatdate
from functools import lru_cache
from typing import NamedTuple

from aiohttp import web
from aiohttp.http import SERVER_SOFTWARE

from kvstore.base.errors import CODES, Code
from kvstore.operations import Found
from kvstore.server.api.http.browser_guard import RESPONSE_HEADERS
from kvstore.server.api.http.problems import ProblemResponse, problem, problem_of
from kvstore.server.router.attempts import error_of
from kvstore.wire.stream import Refused


class Rendered(NamedTuple):
    """A response without its final headers, which HeadEnd supplies."""

    status: int
    code: str  # the error code or OK, for metrics
    head: bytes
    body: bytes


class HeadEnd:
    """The final headers and blank line of every response, cached for the current second."""

    __slots__ = ("_bytes", "_second")

    def __init__(self) -> None:
        self._second = -1
        self._bytes = b""

    def now(self) -> bytes:
        second = int(time.time())
        if second != self._second:
            self._second = second
            date = formatdate(second, usegmt=True)
            common = "".join(f"{name}: {value}\r\n" for name, value in RESPONSE_HEADERS.items())
            self._bytes = f"Date: {date}\r\nServer: {SERVER_SOFTWARE}\r\n{common}\r\n".encode()
        return self._bytes


def rendered(response: web.Response) -> Rendered:
    """Serialize a non-streaming response."""
    body = response.body
    assert isinstance(body, bytes)
    lines = [f"HTTP/1.1 {response.status} {response.reason}"]
    lines += [f"{name}: {value}" for name, value in response.headers.items()]
    head = "\r\n".join(lines) + f"\r\nContent-Length: {len(body)}\r\n"
    code = response.code.name if isinstance(response, ProblemResponse) else "OK"
    return Rendered(response.status, code, head.encode(), body)


def found_answer(found: Found) -> Rendered:
    """The response for a raw value."""
    head = (
        b'HTTP/1.1 200 OK\r\nETag: "%d"\r\nKv-Mod-Revision: %d\r\nKv-Create-Revision: %d\r\nKv-Version: %d\r\n'
        b"Vary: Accept\r\nContent-Type: application/octet-stream\r\nContent-Length: %d\r\n"
    ) % (found.mod_revision, found.mod_revision, found.create_revision, found.version, len(found.value))
    return Rendered(200, "OK", head, found.value)


def put_answer(revision: int) -> Rendered:
    body = b'{"revision":%d}' % revision
    head = b'HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nETag: "%d"\r\nContent-Length: %d\r\n'
    return Rendered(200, "OK", head % (revision, len(body)), body)


def delete_answer(revision: int) -> Rendered:
    body = b'{"deleted":%s,"revision":%d}' % (b"true" if revision else b"false", revision)
    head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n"
    return Rendered(200, "OK", head % len(body), body)


ABSENT = rendered(problem(CODES[Code.NOT_FOUND], "the key does not exist"))


def refused_answer(refused: Refused) -> Rendered:
    """Render a rejection, without its routes. Repeated ones are cached, as rejecting must be cheaper than serving."""
    return _refused_answer(refused.code, refused.message, refused.definite, refused.retry_after_ms, refused.reason)


@lru_cache(maxsize=64)
def _refused_answer(code: int, message: str, definite: bool, retry_after_ms: int, reason: str) -> Rendered:
    return rendered(problem_of(error_of(Refused(0, 0, code, message, definite, retry_after_ms, reason=reason))))
