"""Counts the fields of a serialized request before protobuf parses it, and parses deeply nested ones.

Two bytes on the wire can become a message of about a hundred bytes, so a limit on size bounds neither memory nor time.

Invariant: if the count succeeds, it has seen every field that protobuf's parser will see.
"""

from collections.abc import Generator, Iterator
from functools import cache
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.base.limits import ETCD_TXN_OPERATIONS_MAX
from kvstore.operations.etcd_validation import NESTED_DEPTH_MAX
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.request_limits import RequestLimits
from kvstore.server.api.etcd.rpc import Message

TXN_STEPS_MAX = RequestLimits(ETCD_TXN_OPERATIONS_MAX).txn_steps  # in any keyspace
MESSAGES_MAX = 2 * TXN_STEPS_MAX  # nested in one request; an operation is a message within a RequestOp
FIELDS_MAX = 16 * TXN_STEPS_MAX  # a range in a transaction has up to 15
DEPTH_MAX = 2 * NESTED_DEPTH_MAX - 2  # only a Txn nests, and each level within the outermost is two messages
FIELDS_PER_STEP = 64  # a request with fewer is cheap enough to parse without waiting for a turn
FIELD_BYTES = 256  # charged for the objects that one field becomes

_VARINT, _FIXED64, _LENGTH_DELIMITED, _START_GROUP, _END_GROUP, _FIXED32 = range(6)


@cache
def is_repeated(field: Any) -> bool:
    """Old versions of protobuf lack `is_repeated`, and new ones lack `label`."""
    return isinstance(field.default_value, list)


@cache
def containers(descriptor: Any) -> dict[int, Any]:
    """By field number, the descriptor of each nested message, and None for each list of numbers."""
    return {one.number: one.message_type for one in descriptor.fields if one.message_type or is_repeated(one)}


def count_fields(kind: Message, data: bytes) -> Generator[None, None, int]:
    """Yields after every FIELDS_PER_STEP fields, and returns their number. Raises RpcError or DecodeError."""
    at = fields = messages = groups = 0
    end, nested, pause_at = len(data), containers(kind.DESCRIPTOR), FIELDS_PER_STEP
    outer: list[tuple[int, dict[int, Any]]] = []
    while at < end or (at == end and outer and not groups):
        if at == end:
            end, nested = outer.pop()
            continue
        tag, at = _varint(data, at)
        number, wire_type = tag >> 3, tag & 7
        fields += 1
        if wire_type == _LENGTH_DELIMITED:
            size, at = _varint(data, at)
            if groups or number not in nested or at + size > end:
                at += size
            elif nested[number] is None:
                at, fields = at + size, fields + size
            else:
                outer.append((end, nested))
                end, nested, messages = at + size, containers(nested[number]), messages + 1
        elif wire_type == _VARINT:
            at = _varint(data, at)[1]
        elif wire_type in (_FIXED64, _FIXED32):
            at += 8 if wire_type == _FIXED64 else 4
        elif wire_type == _START_GROUP or (wire_type == _END_GROUP and groups):  # always an unknown field
            groups += 1 if wire_type == _START_GROUP else -1
        else:
            raise DecodeError("invalid wire type")
        if fields >= pause_at:
            check_counts(messages, fields)
            pause_at = fields + FIELDS_PER_STEP
            yield
    if at != end or groups:
        raise DecodeError("a field is truncated")
    check_counts(messages, fields)
    return fields


def parse(kind: Message, data: bytes) -> Generator[None, None, Message]:
    """Parse a request that `count_fields` has accepted. Yields between steps. Raises RpcError or DecodeError."""
    try:
        return kind.FromString(data)
    except DecodeError:  # protobuf stops at 100 levels of messages
        message = kind()
    for number, _ in enumerate(_merge(message, data, 0, len(data), 0), 1):
        if number % FIELDS_PER_STEP == 0:
            yield
    return message


def _merge(message: Message, data: bytes, at: int, end: int, depth: int) -> Iterator[None]:
    """Give protobuf the fields between the nested messages, and descend into those. Yields for each field."""
    if depth > DEPTH_MAX:
        raise errors.TOO_MANY_OPERATIONS()
    message.SetInParent()
    nested, merged, groups = containers(message.DESCRIPTOR), at, 0
    while at < end:
        yield
        start = at
        tag, at = _varint(data, at)
        number, wire_type = tag >> 3, tag & 7
        if wire_type == _LENGTH_DELIMITED:
            size, at = _varint(data, at)
            at += size
            if not groups and nested.get(number):
                message.MergeFromString(data[merged:start])
                field = message.DESCRIPTOR.fields_by_number[number]
                value = getattr(message, field.name)
                yield from _merge(value.add() if is_repeated(field) else value, data, at - size, at, depth + 1)
                merged = at
        elif wire_type == _VARINT:
            at = _varint(data, at)[1]
        elif wire_type in (_FIXED64, _FIXED32):
            at += 8 if wire_type == _FIXED64 else 4
        else:
            groups += 1 if wire_type == _START_GROUP else -1
    message.MergeFromString(data[merged:end])


def check_counts(messages: int, fields: int = 0) -> None:
    if messages > MESSAGES_MAX:
        raise errors.TOO_MANY_OPERATIONS()
    if fields > FIELDS_MAX:
        raise errors.TOO_LARGE()


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """The number at this position, and the position after it."""
    if at < len(data) and data[at] < 0x80:
        return data[at], at + 1
    value = 0
    for index, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise DecodeError("a number is truncated")
