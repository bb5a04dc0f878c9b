"""Reads the records of JSON documents one at a time: `etcdctl` writes a whole database on a single line.

Only the outer array or object is walked here; the standard library parses everything inside it.

Invariant: the buffer holds a small multiple of RECORD_CHARS_MAX, whatever the size of the document.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from kvstore.cli.text_input import RECORD_CHARS_MAX, TextInput, UnreadableInput

READ_CHARS = 65_536
ARRAY = "array"
ETCD_LIST = "kvs"
_LISTS = (ETCD_LIST, "items")  # "items" is from kvctl scan -o json
_KEPT_FIELDS = ("key", "value", "key_base64", "value_base64", "flags", "lease", "more")
_FIELDS_MAX = 1_000
_SPACE = re.compile(r"[ \t\r\n\ufeff\x1a]+")
_NUMBER_TAIL = re.compile(r"[-+.eE]{0,2}\Z")
_decode = json.JSONDecoder().raw_decode


class JsonStream:
    def __init__(self, text: TextInput, warn: Callable[[int, str], None]) -> None:
        self._text = text
        self._warn = warn
        self._buffer = ""
        self._at = 0
        self._line = 1
        self._after_cr = False

    def records(self) -> Iterator[tuple[int, str, Any]]:
        """Yields (line, container, value). The container is ARRAY, a field name or "". Raises UnreadableInput."""
        while first := self._peek():
            yield from self._array(ARRAY) if first == "[" else self._object()

    def _array(self, container: str) -> Iterator[tuple[int, str, Any]]:
        for _ in self._members("[", "]"):
            yield self._line, container, self._value()

    def _object(self) -> Iterator[tuple[int, str, Any]]:
        line, has_list = self._line, False
        fields: dict[str, Any] = {}
        for _ in self._members("{", "}"):
            if self._peek() != '"':
                raise self._unexpected("a field name in double quotes")
            name = self._value()
            self._expect(":")
            if self._peek() == "[" and name in _LISTS and fields.keys().isdisjoint(("key", "key_base64")):
                has_list = True
                yield from self._array(name)
            else:
                value = self._value()
                fields[name] = value if name in _KEPT_FIELDS else None
            if len(fields) > _FIELDS_MAX:
                raise UnreadableInput(line, 'too many fields; a record is {"key": ..., "value": ...}')
        if has_list or fields.keys() - {"count"} == {"header"}:  # etcd omits an empty list
            if fields.get("more"):
                self._warn(line, 'the dump is incomplete ("more": true); it was taken with a limit')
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
