"""Converts key ranges and records between etcd's form and the store's."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.composed import varint
from kvstore.api.etcd.rpc import Message
from kvstore.operations.etcd import KeyValue


def key_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """[start, end), where an empty end is unbounded. An inverted range becomes the empty range [key, key)."""
    if not range_end:
        return key, key + b"\0"
    if range_end == b"\0":
        return key, b""
    return key, max(key, range_end)


def key_value(item: KeyValue) -> Message:
    return pb.KeyValue(
        key=item.key,
        value=item.value,
        mod_revision=item.mod_revision,
        create_revision=item.create_revision,
        version=item.version,
        lease=item.lease,
    )


def encode_key_value(item: KeyValue) -> bytes:
    """The serialized KeyValue of a key that exists, so that only its value and lease can be empty."""
    key, value = item.key, item.value
    numbers = varint(item.create_revision), varint(item.mod_revision), varint(item.version)
    head = b"\x0a%b%b\x10%b\x18%b\x20%b" % (varint(len(key)), key, *numbers)
    data = b"%b\x2a%b%b" % (head, varint(len(value)), value) if value else head
    return data + b"\x30" + varint(item.lease % (1 << 64)) if item.lease else data


def add_key_values(field: Message, items: Iterable[KeyValue]) -> None:
    """Append to a repeated field in place, which is faster than copying messages into it."""
    add = field.add
    for item in items:
        one = add()
        one.key = item.key
        one.value = item.value
        one.mod_revision = item.mod_revision
        one.create_revision = item.create_revision
        one.version = item.version
        if item.lease:
            one.lease = item.lease
