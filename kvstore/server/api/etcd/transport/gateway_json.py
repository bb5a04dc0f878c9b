"""Converts between messages and the JSON of etcd's gateway.

protobuf's `json_format` does not fit. It drops invalid base64 characters, and it ignores unknown enum names whenever it
ignores unknown fields, so a misspelt comparison would become EQUAL. It also cannot pause within a large response.

Invariant: any input gives a message or an RpcError, after a bounded amount of work.
"""

import binascii
import json
import re
from collections.abc import Generator, Iterator
from functools import cache
from typing import Any

import msgspec

from kvstore.base.limits import KIB
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.composed import Composed
from kvstore.server.api.etcd.request_fields import DEPTH_MAX, FIELDS_PER_STEP, check_counts, is_repeated
from kvstore.server.api.etcd.rpc import Message, RpcError, Status

VALUES_MAX = 50_000  # in one request
CHEAP_BYTES = 16 * KIB
PIECE_BYTES = 16 * KIB  # of output, encoded in one step

_INTEGER = re.compile(r"-?[0-9]{1,20}")
_STRUCTURE = re.compile(rb'["{}\\]')
_DECODER = json.JSONDecoder()


def _malformed(problem: str) -> RpcError:
    return RpcError(Status.INVALID_ARGUMENT, f"kvstore: malformed JSON request: {problem}")


def _values(data: bytes) -> int:
    return sum(map(data.count, (b",", b"{", b"[")))


def is_cheap(data: bytes) -> bool:
    """Whether the request may be decoded without waiting for a turn."""
    return len(data) <= CHEAP_BYTES and _values(data) <= FIELDS_PER_STEP


def decode(kind: Message, data: bytes) -> Generator[None, None, Message]:
    """Yields between steps. Like etcd, it accepts an empty body, and ignores nulls, unknown fields and anything after
    the first value."""
    if _values(data) > VALUES_MAX:
        raise errors.TOO_LARGE()
    yield
    try:
        document, _ = _DECODER.raw_decode(data.decode("utf-8-sig", "replace").strip() or "{}")
    except (ValueError, RecursionError) as error:
        raise _malformed(str(error)) from None
    message = kind()
    for nested, _ in enumerate(_fill(message, document, 0)):
        check_counts(nested)
        yield
    return message


@cache
def _fields(descriptor: Any) -> dict[str, Any]:
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _fill(message: Message, document: object, depth: int) -> Iterator[None]:
    """Yields before each message, and for each element of an array of scalars."""
    yield
    if document is None:
        return
    if not isinstance(document, dict):
        raise _malformed(f"{message.DESCRIPTOR.name} must be an object")
    if depth > DEPTH_MAX:
        raise errors.TOO_MANY_OPERATIONS()
    message.SetInParent()
    fields = _fields(message.DESCRIPTOR)
    for name, value in document.items():
        if value is not None and name in fields:
            try:
                yield from _set(message, fields[name], value, depth + 1)
            except (TypeError, ValueError, OverflowError) as error:
                raise _malformed(f"{name}: {str(error)[:100]}") from None


def _set(message: Message, field: Any, value: object, depth: int) -> Iterator[None]:
    if not is_repeated(field):
        if field.message_type:
            yield from _fill(getattr(message, field.name), value, depth)
        else:
            setattr(message, field.name, _parse_scalar(field, value))
    elif not isinstance(value, list):
        raise TypeError("expected an array")
    elif field.message_type:
        for item in value:
            yield from _fill(getattr(message, field.name).add(), item, depth)
    else:
        for item in value:
            getattr(message, field.name).append(_parse_scalar(field, item))
            yield


def _parse_scalar(field: Any, value: object) -> object:
    match field.type, value:
        case field.TYPE_BYTES, str(text):
            try:
                return binascii.a2b_base64(text.replace("\n", "").replace("\r", ""), strict_mode=True)
            except ValueError:
                raise ValueError("illegal base64 data") from None
        case field.TYPE_BYTES, list(numbers):
            return bytes(numbers)
        case (field.TYPE_BOOL, bool()) | (field.TYPE_STRING, str()):
            return value
        case field.TYPE_ENUM, str(name):
            for known in field.enum_type.values:
                if known.name == name:
                    return known.number
            raise ValueError(f"expected one of {', '.join(known.name for known in field.enum_type.values)}")
        case field.TYPE_INT64 | field.TYPE_UINT64, str(text) if _INTEGER.fullmatch(text):
            return int(text)
        case field.TYPE_INT64 | field.TYPE_UINT64 | field.TYPE_UINT32 | field.TYPE_ENUM, int() if type(value) is int:
            return value
    raise TypeError("the value has the wrong type")


def encode(message: Message | Composed) -> Iterator[bytes]:
    """The JSON in pieces. Zeros are omitted, 64-bit integers are strings and bytes are base64."""
    output = bytearray()
    for _ in _write(message, output):
        if len(output) >= PIECE_BYTES:
            yield bytes(output)
            output.clear()
    yield bytes(output)


def _write(message: Message | Composed, output: bytearray) -> Iterator[None]:
    """Yields after each element of an array."""
    output += b"{"
    for number, (field, value) in enumerate(_list_fields(message)):
        output += b'%b"%b":' % (b"," if number else b"", field.name.encode())
        if is_repeated(field):
            for index, item in enumerate(value):
                output += b"," if index else b"["
                if field.message_type:
                    yield from _write(item, output)
                else:
                    output += _format_scalar(field, item)
                yield
            output += b"]"
        elif field.message_type:
            yield from _write(value, output)
        else:
            output += _format_scalar(field, value)
    output += b"}"


def _list_fields(message: Message | Composed) -> list[tuple[Any, Any]]:
    if not isinstance(message, Composed):
        fields: list[tuple[Any, Any]] = message.ListFields()
        return fields
    fields = message.head.ListFields()
    if message.parts:
        field = message.head.DESCRIPTOR.fields_by_name[message.field]
        fields.append((field, message.values() if is_repeated(field) else next(message.values())))
    return sorted(fields, key=lambda one: one[0].number)


def _format_scalar(field: Any, value: object) -> bytes:
    if isinstance(value, bytes):
        return b'"%b"' % binascii.b2a_base64(value, newline=False)
    if field.enum_type:
        value = field.enum_type.values_by_number[value].name
    return b'"%d"' % value if type(value) is int and field.type != field.TYPE_UINT32 else msgspec.json.encode(value)


class Splitter:
    """Divides a byte stream into JSON objects, which need no separator. It scans each byte once."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._scanned = 0
        self._depth = 0
        self._in_string = False

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def take(self) -> bytes | None:
        """The next complete object. Raises RpcError."""
        if not self._depth:
            self._buffer = self._buffer.lstrip()
            if self._buffer and not self._buffer.startswith(b"{"):
                raise _malformed("a stream must consist of objects")
        while found := _STRUCTURE.search(self._buffer, self._scanned, self._bytes_max):
            self._scanned = end = found.end()
            if found[0] == b"\\":
                self._scanned += 1
            elif found[0] == b'"':
                self._in_string = not self._in_string
            elif not self._in_string:
                self._depth += 1 if found[0] == b"{" else -1
                if not self._depth:
                    complete, self._buffer, self._scanned = bytes(self._buffer[:end]), self._buffer[end:], 0
                    return complete
        if len(self._buffer) > self._bytes_max:
            raise errors.TOO_LARGE()
        self._scanned = max(self._scanned, len(self._buffer))
        return None

    def finish(self) -> None:
        """Raises RpcError if the stream ended within an object."""
        if self._depth:
            raise _malformed("unexpected EOF")
