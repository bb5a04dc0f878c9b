"""Converts key ranges and records between etcd's form and the store's."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.api.etcd import messages as pb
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
