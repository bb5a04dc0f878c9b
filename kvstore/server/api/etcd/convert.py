"""Converts key ranges and records between etcd's form and the store's."""

from kvstore.operations import Found
from kvstore.operations.etcd import KeyValue
from kvstore.server.api.etcd.rpc import Message


def key_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """[start, end), where an empty end is unbounded. An inverted range becomes the empty range [key, key)."""
    if not range_end:
        return key, key + b"\0"
    if range_end == b"\0":
        return key, b""
    return key, max(key, range_end)


def fill_key_value(message: Message, key: bytes, record: KeyValue | Found, lease: int) -> None:
    """Setting the fields in place is faster than copying a message. `ordering.serialize` is faster still."""
    message.key = key
    message.value = record.value
    message.mod_revision = record.mod_revision
    message.create_revision = record.create_revision
    message.version = record.version
    if lease:
        message.lease = lease
