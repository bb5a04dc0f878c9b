"""The bodies of requests about queues, and the documents of their responses."""

from dataclasses import replace
from typing import Annotated, Any, get_args

import msgspec
from msgspec import UNSET, UnsetType

from kvstore.base.errors import Invalid
from kvstore.queues.messages import DeadLetter, Message
from kvstore.queues.settings import SECONDS_MAX, Settings
from kvstore.server.api.http.body import CountedObject
from kvstore.server.api.http.encoding import Format, bytes_field
from kvstore.server.api.rest.arguments import INT64_MAX, integer_in, seconds_in
from kvstore.server.api.rest.txn_document import JSON_DOCUMENT, PACKED_DOCUMENT

_TIMES, _COUNTS = ("visibility", "backoff", "max_backoff", "dedup_window"), ("max_attempts", "partitions")
SETTINGS = (*_TIMES, *_COUNTS)
TXN_MESSAGES_MAX = 100  # each takes up to four of a transaction's operations

Name = Annotated[str, msgspec.Meta(min_length=1)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]


class Delivery(msgspec.Struct, forbid_unknown_fields=True):
    """Names a claimed message."""

    receipt: str


class Rejection(Delivery):
    """Without `delay`, the backoff applies. With `retry` false, the message becomes a dead letter with `error`."""

    error: str = ""
    delay: Delay | UnsetType = UNSET
    retry: bool = True


class Acknowledgement(CountedObject, forbid_unknown_fields=True):
    queue: Name
    receipt: str


class Addition[B](CountedObject, forbid_unknown_fields=True):
    """B is `str` in JSON, and `bytes` in MessagePack."""

    queue: Name
    value: B | UnsetType = UNSET
    value_base64: bytes | UnsetType = UNSET
    delay: Delay = 0
    dedup_id: str | UnsetType = UNSET
    key: str | UnsetType = UNSET

    def payload(self) -> bytes:
        given = [one for one in (self.value, self.value_base64) if isinstance(one, str | bytes)]
        if len(given) != 1:
            raise Invalid("a message needs either value or value_base64")
        return given[0].encode() if isinstance(given[0], str) else given[0]


class QueueTxn[C, T, B](msgspec.Struct, forbid_unknown_fields=True):
    compare: list[C] = []
    then: list[T] = []
    ack: list[Acknowledgement] = []
    enqueue: list[Addition[B]] = []


JSON_QUEUE_TXN = QueueTxn[*get_args(JSON_DOCUMENT), str]  # type: ignore[misc, valid-type]
PACKED_QUEUE_TXN = QueueTxn[*get_args(PACKED_DOCUMENT), bytes]  # type: ignore[misc, valid-type]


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
