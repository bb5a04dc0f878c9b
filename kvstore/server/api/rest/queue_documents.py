"""The bodies of requests about queues, and the documents of their responses."""

from dataclasses import replace
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, UnsetType

from kvstore.queues.messages import DeadLetter, Message
from kvstore.queues.settings import SECONDS_MAX, Settings
from kvstore.server.api.http.encoding import Format, bytes_field
from kvstore.server.api.rest.arguments import INT64_MAX, integer_in, seconds_in

_TIMES, _COUNTS = ("visibility", "backoff", "max_backoff", "dedup_window"), ("max_attempts", "partitions")
SETTINGS = (*_TIMES, *_COUNTS)

Delay = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]


class Delivery(msgspec.Struct, forbid_unknown_fields=True):
    """Names a claimed message."""

    receipt: str


class Rejection(Delivery):
    """Without `delay`, the backoff applies. With `retry` false, the message becomes a dead letter with `error`."""

    error: str = ""
    delay: Delay | UnsetType = UNSET
    retry: bool = True


def settings_in(query: dict[str, bytes], defaults: Settings) -> Settings:
    """Raises Invalid."""
    given: dict[str, Any] = {name: seconds_in(query, name, SECONDS_MAX) for name in _TIMES if name in query}
    given |= {name: integer_in(query, name, 0, low=1, high=INT64_MAX) for name in _COUNTS if name in query}
    return replace(defaults, **given) if given else defaults


def message_document(message: Message, receipt: str, format_: Format) -> dict[str, Any]:
    return {
        "id": message.id,
        **_binary("value", message.value, format_),
        "attempt": message.attempt,
        "receipt": receipt,
        **_binary("fence", b"%d:%b" % (message.token, message.key), format_),
    }


def letter_document(letter: DeadLetter, format_: Format) -> dict[str, Any]:
    value = _binary("value", letter.value, format_)
    return {"id": letter.id, **value, "attempts": letter.attempts, "error": letter.error}


def _binary(name: str, data: bytes, format_: Format) -> dict[str, Any]:
    return bytes_field(name, data) if format_ is Format.JSON else {name: data}
