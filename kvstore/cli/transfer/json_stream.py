"""Reads the records of JSON documents one at a time: `etcdctl` writes a whole database on a single line.

Only the outer array or object is walked here; the standard library parses everything inside it.

Invariant: the buffer holds a small multiple of RECORD_CHARS_MAX, whatever the size of the document.
Invariant: no value is parsed before its parts have been counted, unless it is too short to have too many.
"""

import json
import re
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from kvstore.cli.text_input import RECORD_CHARS_MAX, RECORD_PARTS_MAX, TextInput, UnreadableInput

READ_CHARS = 65_536
ARRAY = "array"
ETCD_LIST = "kvs"
SCAN_LIST = "items"  # from kvctl scan -o json, or the HTTP API
TOO_MANY_PARTS = f"the record has more than {RECORD_PARTS_MAX:,} parts; a value must be one string"
_FIELDS_MAX = 1_000
_SPACE = re.compile(r"[ \t\r\n\ufeff\x1a]+")
_NUMBER_TAIL = re.compile(r"[-+.eE]{0,2}\Z")
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[\[\]{},]', re.DOTALL)
_decode = json.JSONDecoder().raw_decode


@dataclass(frozen=True, slots=True)
class ListEnd:
    """Follows the records of a list."""

    records: int
    beside: dict[str, Any] = field(default_factory=dict)  # the other fields of the object that holds the list


def is_crowded(text: str, start: int = 0) -> bool:
    """Whether the JSON value at `start` has more than RECORD_PARTS_MAX parts. It may be unfinished or malformed."""
    if len(text) - start <= 2 * RECORD_PARTS_MAX or text[start] not in "[{":
        return False
    depth = parts = 0
    for token in islice(_TOKEN.finditer(text, start), 5 * RECORD_PARTS_MAX):  # a well-formed part has at most four
        first = text[token.start()]
        depth += (first in "[{") - (first in "]}")
        parts += first in "[{,"
        if depth == 0 or parts > RECORD_PARTS_MAX:
            break
    return parts > RECORD_PARTS_MAX


class JsonStream:
    def __init__(self, text: TextInput) -> None:
        self._text = text
        self._buffer = ""
        self._at = 0
        self._line = 1
        self._after_cr = False
        self._parsed = 0  # characters of all values so far

    def records(self) -> Iterator[tuple[int, str, Any]]:
        """Yields (line, container, value or ListEnd). The container is ARRAY, a field name or "".

        Raises UnreadableInput.
        """
        while first := self._peek():
            if first == "[":
                records = yield from self._array(ARRAY)
                yield self._line, ARRAY, ListEnd(records)
            else:
                yield from self._object()

    def _array(self, container: str) -> Generator[tuple[int, str, Any], None, int]:
        records = 0
        for _ in self._members("[", "]"):
            records += 1
            yield self._line, container, self._value()
        return records

    def _object(self) -> Iterator[tuple[int, str, Any]]:
        line, size = self._line, 0
        records: int | None = None
        fields: dict[str, Any] = {}
        for _ in self._members("{", "}"):
            if self._peek() != '"':
                raise self._unexpected("a field name in double quotes")
            before, name = self._parsed, self._value()
            self._expect(":")
            if (
                self._peek() == "["
                and name in (ETCD_LIST, SCAN_LIST)
                and fields.keys().isdisjoint(("key", "key_base64"))
            ):
                records = (records or 0) + (yield from self._array(name))
            else:
                fields[name] = _without_members(self._value())
                size += self._parsed - before
            if len(fields) > _FIELDS_MAX:
                raise UnreadableInput(line, 'too many fields; a record is {"key": ..., "value": ...}')
            if size > RECORD_CHARS_MAX:
                raise UnreadableInput(line, f"a record is over {RECORD_CHARS_MAX} bytes")
        if records is not None or fields.keys() - {"count", "more"} == {"header"}:  # etcd omits an empty list
            yield self._line, "", ListEnd(records or 0, fields)
        else:
            yield line, "", fields

    def _members(self, opening: str, closing: str) -> Iterator[None]:
        self._expect(opening)
        while self._peek() != closing:
            yield
            if self._peek() != closing:
                self._expect(",")
        self._expect(closing)

    def _expect(self, character: str) -> None:
        if self._peek() != character:
            raise self._unexpected(repr(character))
        self._at += 1

    def _unexpected(self, expected: str) -> UnreadableInput:
        found = self._peek()
        cause = f"expected {expected}, found {found!r}" if found else "the file is truncated"
        return UnreadableInput(self._line, f"JSON is malformed: {cause}")

    def _peek(self) -> str:
        """Skips white space and comment lines. Returns the next character, or "" at the end."""
        in_comment = False
        while self._at < len(self._buffer) or self._fill():
            if in_comment:
                end = self._buffer.find("\n", self._at)
                in_comment = end < 0
                self._advance(len(self._buffer) if in_comment else end)
            elif space := _SPACE.match(self._buffer, self._at):
                self._advance(space.end())
            else:
                if self._at + 1 == len(self._buffer):
                    self._fill()
                in_comment = self._buffer.startswith(("#", "//"), self._at)
                if not in_comment:
                    return self._buffer[self._at]
        return ""

    def _value(self) -> Any:
        if not self._peek():
            raise self._unexpected("a value")
        while True:
            if is_crowded(self._buffer, self._at):
                raise UnreadableInput(self._line, TOO_MANY_PARTS)
            try:
                value, end = _decode(self._buffer, self._at)
            except json.JSONDecodeError as error:
                line = self._line + self._buffer.count("\n", self._at, error.pos)
                cause = f"JSON is malformed: {error.msg.removesuffix(' at').removesuffix(' starting')}"
                if self._buffer.find("\n", error.pos) >= 0:  # no token spans lines, so more input cannot help
                    raise UnreadableInput(line, cause) from None
                if len(self._buffer) - self._at > RECORD_CHARS_MAX:
                    raise UnreadableInput(line, f"a record is over {RECORD_CHARS_MAX} bytes, or {cause}") from None
                if not self._fill():
                    raise UnreadableInput(line, f"the file is truncated, or {cause}") from None
            except RecursionError, ValueError:
                raise UnreadableInput(self._line, "JSON is nested too deeply, or a number is too long") from None
            else:
                may_continue = _NUMBER_TAIL.match(self._buffer, end) and end - self._at <= RECORD_CHARS_MAX
                if not (may_continue and self._fill()):
                    self._parsed += end - self._at
                    self._advance(end)
                    return value

    def _advance(self, end: int) -> None:
        self._line += self._buffer.count("\n", self._at, end)
        self._at = end

    def _fill(self) -> bool:
        """Doubles the unread text, so that reparsing a long value takes linear time. False at the end."""
        parts: list[str] = []
        missing = max(READ_CHARS, len(self._buffer) - self._at)
        while missing > 0 and (raw := self._text.readline(missing)):
            part = raw.removeprefix("\n") if self._after_cr else raw
            self._after_cr = raw.endswith("\r")
            parts.append(part)
            missing -= len(part)
        if added := "".join(parts).replace("\r\n", "\n").replace("\r", "\n"):
            self._buffer, self._at = self._buffer[self._at :] + added, 0
        return bool(added)


def _without_members(value: Any) -> Any:
    """Of an array or an object, only the type and whether it is empty matter to an import."""
    if value and isinstance(value, list | dict):
        return [None] if isinstance(value, list) else {"": None}
    return value
