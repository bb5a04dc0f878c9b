"""A delivery as text, for a consumer that cannot keep a Message between requests.

A receipt also carries the settings of its claim, so a rejection that names none cannot apply a stricter default.

Invariant: a receipt is no credential. Any writer of the queue could make one; its checksum only finds mistakes.
Invariant: any node, of any later release, reads a receipt. Append new fields with defaults.
"""

import zlib
from dataclasses import replace
from typing import Annotated

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.url_base64 import from_url_base64, to_url_base64
from kvstore.queues.messages import Message
from kvstore.queues.partition import Partition
from kvstore.queues.settings import DEFAULTS, Settings

RECEIPT_CHARS_MAX = 256
_CHECKSUM_BYTES = 4


class _Receipt(msgspec.Struct, array_like=True):
    id: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    nonce: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]  # ends the claim key
    attempt: Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)]
    due: Annotated[int, msgspec.Meta(ge=0, lt=1 << 56)]  # in microseconds; an extension outdates it harmlessly
    visibility: float
    max_attempts: int
    backoff: float
    max_backoff: float


def receipt_of(keyspace: str, queue: bytes, message: Message, settings: Settings) -> str:
    nonce = message.key.rpartition(b"/")[2]
    fields = _Receipt(
        bytes.fromhex(message.id), bytes.fromhex(nonce.decode()), message.attempt, message._due_microseconds(),
        settings.visibility, settings.max_attempts, settings.backoff, settings.max_backoff,
    )  # fmt: skip
    data = msgspec.msgpack.encode(fields)
    return to_url_base64(_checksum(keyspace, queue, data) + data)


def read_receipt(keyspace: str, queue: bytes, text: str) -> tuple[Message, Settings]:
    """The message can be settled, but lacks its value and its fencing token. Raises Invalid."""
    try:
        raw = from_url_base64(text) if len(text) <= RECEIPT_CHARS_MAX else b""
        checksum, data = raw[:_CHECKSUM_BYTES], raw[_CHECKSUM_BYTES:]
        one = msgspec.msgpack.decode(data, type=_Receipt) if checksum == _checksum(keyspace, queue, data) else None
    except ValueError:
        one = None
    if one is None:
        raise Invalid("the receipt is damaged or belongs to another queue; pass it unchanged from the claim")
    partition, id = Partition(queue, one.id[0]), one.id.hex()
    message = Message(id, b"", one.attempt, partition.claim_key(id, one.nonce.hex()), 0, partition.due_key(one.due, id))
    return message, replace(
        DEFAULTS,
        visibility=one.visibility,
        max_attempts=one.max_attempts,
        backoff=one.backoff,
        max_backoff=one.max_backoff,
    )


def _checksum(keyspace: str, queue: bytes, data: bytes) -> bytes:
    return zlib.crc32(b"%b/%b/%b" % (keyspace.encode(), queue, data)).to_bytes(_CHECKSUM_BYTES)
