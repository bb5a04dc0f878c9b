"""Server-sent events: the response, the message format, and the encoding of a watch.

Invariant: users' bytes appear only inside JSON, which has no raw line break, so they cannot forge a message.
Invariant: a message's `id` is the token that resumes the watch exactly after that message.
Invariant: an event lacks an `id` only if the last one is too long for Last-Event-ID, which thus never repeats one.
Invariant: an EventSource stops for good on any status but 200, so it gets one only for a permanent error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from aiohttp import web

from kvstore.api.http.encoding import bytes_field, found_json
from kvstore.api.http.problems import ProblemResponse, problem_of
from kvstore.base.errors import CODES, KVError, Retry
from kvstore.base.limits import KIB
from kvstore.wire.events import Event

RETRY = b"retry: 1000\n\n"  # a browser's reconnect delay in ms
KEEPALIVE = b":\n\n"
SHORT_TOKEN_BYTES = 8 * KIB  # at least the longest header value that the server accepts
CHUNK_BYTES = 16 * KIB  # of small events, this much takes about one slice to encode

_STREAM_PATH = re.compile(r"/v1/(events|watch/[^/]+)")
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


class WatchEncoder:
    """Encodes one watch. A long token goes with a change only after as many bytes of changes, unless `all_ids`."""

    def __init__(self, token: str, *, previous: bool, progress: bool, all_ids: bool) -> None:
        self._previous = previous
        self._progress = progress
        self._all_ids = all_ids
        self._token = token  # the last one sent
        self._bytes_since = 0
        self._last: Event | None = None

    def opening(self) -> bytes:
        return self._id(self._token) + RETRY

    def chunks(self, events: Iterable[Event]) -> Iterator[bytes]:
        """Encodes lazily, because tokens and JSON escapes can be many times the size of the events."""
        chunk = bytearray()
        for event in events:
            self._last = event
            chunk += self._report(event.token) if event.type == "progress" else self._change(event)
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
        if chunk:
            yield bytes(chunk)

    def closing(self, error: KVError) -> bytes:
        body = problem_of(error).body
        assert isinstance(body, bytes)
        return self._id(self._token if self._last is None else self._last.token) + message("error", msgspec.Raw(body))

    def _report(self, token: str) -> bytes:
        if self._progress:
            return self._id(token) + message("progress", {"type": "progress"})
        # A message without data updates an EventSource's last event id, and dispatches nothing.
        return KEEPALIVE if token == self._token else self._id(token) + b"\n"

    def _change(self, event: Event) -> bytes:
        body: dict[str, Any] = {
            "type": event.type,
            **bytes_field("key", event.key),
            **({} if event.value is None else bytes_field("value", event.value)),
            "mod_revision": event.mod_revision,
            "create_revision": event.create_revision,
            "version": event.version,
            "initial": event.initial,
        }
        if self._previous:
            body["previous"] = None if event.previous is None else found_json(event.previous)
        data = message(event.type, body)
        self._bytes_since += len(data)
        if self._all_ids or len(self._token) <= max(SHORT_TOKEN_BYTES, self._bytes_since):
            return self._id(event.token) + data
        return data

    def _id(self, token: str) -> bytes:
        self._token, self._bytes_since = token, 0
        return b"id: %s\n" % token.encode()
