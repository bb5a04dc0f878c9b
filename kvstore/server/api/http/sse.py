"""Server-sent events: the response and the message format.

Invariant: users' bytes appear only inside JSON, which has no raw line break, so they cannot forge a message.
Invariant: an EventSource stops reconnecting on any status but 200, so it gets one only for a permanent error.
"""

import re
from collections.abc import Iterator
from typing import Any

import msgspec
from aiohttp import web

from kvstore.base.errors import CODES, Retry
from kvstore.server.api.http.large_documents import json_pieces
from kvstore.server.api.http.problems import ProblemResponse

RETRY = b"retry: 1000\n\n"  # a browser's reconnect delay in ms
KEEPALIVE = b":\n\n"

_STREAM_PATH = re.compile(r"/v1/(events|watch/[^/]+|workflows/.+/streams/.+/events)", re.DOTALL)
_TOKEN = re.compile(r"[!-~]+")
_encode = msgspec.json.Encoder().encode


def event_stream() -> web.StreamResponse:
    response = web.StreamResponse(
        headers={
            "Content-Type": "text/event-stream",
            "Cache-Control": "no-store",
            "X-Accel-Buffering": "no",  # disable nginx buffering
        }
    )
    response.force_close()
    return response


def message(event: str, body: Any) -> bytes:
    return b"event: %s\ndata: %s\n\n" % (event.encode(), _encode(body))


def message_pieces(event: str, body: Any) -> Iterator[bytes]:
    """The parts of `message`, for a body with long strings."""
    yield b"event: %s\ndata: " % event.encode()
    yield from json_pieces(body)
    yield b"\n\n"


def keep_reconnecting(request: web.BaseRequest, refusal: ProblemResponse) -> None:
    """If an EventSource is refused for a temporary reason, turn the refusal into a stream of one `error` event."""
    if (
        CODES[refusal.code].retry is Retry.NEVER
        or request.method != "GET"
        or request.headers.get("Accept") != "text/event-stream"
        or not _STREAM_PATH.fullmatch(request.path)
    ):
        return
    assert isinstance(refusal.body, bytes)
    token = request.headers.get("Last-Event-ID", "")
    refusal.body = b"%sretry: %d\n%s" % (
        b"id: %s\n" % token.encode() if _TOKEN.fullmatch(token) else b"",  # by the standard, a new stream forgets it
        1_000 * int(refusal.headers.get("Retry-After", 1)),
        message("error", msgspec.Raw(refusal.body)),
    )
    refusal.set_status(200)
    refusal.content_type = "text/event-stream"
    refusal.force_close()  # a load balancer can then choose another node
