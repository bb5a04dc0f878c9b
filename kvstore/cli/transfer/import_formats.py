"""Detects the format of an import and turns its records into keys and values.

Invariant: "key" and "value" are decoded from base64 only if --format says so or the whole document has the shape of an
           etcd or Consul dump. A single record is ambiguous (`kvctl get -o json` has etcd's fields, in plain text), so
           it is stored as written, with a warning.
"""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvstore.base.decoding import BOM
from kvstore.cli.records import EXPORT_FAILED, BadLine, decode_fields, decode_line, from_base64, parse_line, ttl_ms_of
from kvstore.cli.text_input import RECORD_CHARS_MAX, TextInput, UnreadableInput
from kvstore.cli.transfer import csv_input
from kvstore.cli.transfer.json_stream import ARRAY, ETCD_LIST, JsonStream

FORMATS = ("auto", "json", "csv", "etcd", "consul")
_HEAD_LINES = 50
_PADDING = f" \t\r\n\v\f\x1a{BOM}"  # DOS tools end a file with 0x1A; concatenated files have a BOM in the middle
_COMMENTS = ("#", "//")
_DOCUMENT = re.compile(r'\[\s*(\{|\]|\Z)|\{\s*("count":\s*\d+,\s*)?"(header|kvs|items)"\s*:\s*[\[{]|\{\n(?!\{)')
_CONSUL_FIELDS = {"key", "flags", "value"}
_TTL_NAME = re.compile(r"\s*ttl.{0,20}", re.IGNORECASE)
_CSV_ADVICE = "CSV needs a header row with the columns key and value, or --no-header"


Pair = tuple[bytes, bytes]


@dataclass(frozen=True, slots=True)
class ImportOptions:
    format: str = "auto"
    encoding: str | None = None
    delimiter: str | None = None
    no_header: bool = False


class Record(NamedTuple):
    line: int
    content: Pair | BadLine
    ordinal: int = 0  # its number in a JSON document, where records can share a line; otherwise 0
    ttl_ms: int = 0


class RecordParser:
    """`warn` receives a line and a message, once for each distinct message."""

    def __init__(self, text: TextInput, options: ImportOptions, warn: Callable[[int, str], None]) -> None:
        self._text = text
        self._options = options
        self._report = warn
        self._warned: set[str] = set()

    def records(self) -> Iterator[Record]:
        """Raises UnreadableInput."""
        options = self._options
        head = self._head()
        content = "\n".join(filter(None, map(_content, head)))
        if not head:
            self._warn(1, "the input is empty")
        is_csv = options.format == "csv" or options.no_header or options.delimiter is not None
        if is_csv or (options.format == "auto" and not content.startswith(("{", "["))):
            find_layout = csv_input.headerless if options.no_header else csv_input.find_header
            if layout := find_layout(head, options.delimiter):
                rows = csv_input.rows(self._text, layout, self._warn)
                return (self._record(line, fields) for line, fields in rows)
            if is_csv and content:
                raise UnreadableInput(1, _CSV_ADVICE)
        return self._document() if _is_document(content) else self._lines()

    def _head(self) -> list[str]:
        """The first lines. Stops at a complete record, so that detection does not wait for a slow pipe."""
        head: list[str] = []
        while len(head) < _HEAD_LINES and sum(map(len, head)) < RECORD_CHARS_MAX and (line := self._text.peek_line()):
            head.append(line)
            if _is_record(_content(line)):
                break
        return head

    def _lines(self) -> Iterator[Record]:
        number = 0
        while line := self._text.readline():
            number += 1
            if len(line) >= RECORD_CHARS_MAX:
                yield Record(number, BadLine(f"longer than {RECORD_CHARS_MAX} bytes"))
                while line and not line.endswith(("\n", "\r")):
                    line = self._text.readline()
            elif line := _content(line):
                if line == EXPORT_FAILED:
                    raise UnreadableInput(number, "the export that wrote this input failed here; repeat it")
                try:
                    yield self._record(number, parse_line(line))
                except BadLine as error:
                    yield Record(number, _explained(error, line, number))

    def _document(self) -> Iterator[Record]:
        for ordinal, (line, container, fields) in enumerate(JsonStream(self._text, self._warn).records(), 1):
            yield self._record(line, fields, container, ordinal)

    def _record(self, line: int, fields: Any, container: str = "", ordinal: int = 0) -> Record:
        content = self._convert(line, fields, container)
        if isinstance(content, BadLine) or len(fields) <= 2:
            return Record(line, content, ordinal)
        # A field called "ttl" has no known unit and may be the user's own data, as in DNS records.
        if "ttl_ms" not in fields and any(map(_TTL_NAME.fullmatch, fields)):
            self._warn(line, "a field looks like a TTL but is ignored; keys expire only with ttl_ms, in milliseconds")
        try:
            return Record(line, content, ordinal, ttl_ms_of(fields))
        except BadLine as error:
            return Record(line, error, ordinal)

    def _convert(self, line: int, fields: Any, container: str) -> Pair | BadLine:
        if not isinstance(fields, dict):
            return fields if isinstance(fields, BadLine) else BadLine('expected an object with "key" and "value"')
        form = self._options.format
        if form == "auto" and (container or len(fields) > 2):
            form = self._detect(line, fields, container)
        try:
            if form == "etcd":
                return self._etcd(line, fields)
            return self._consul(line, fields) if form == "consul" else decode_fields(fields)
        except BadLine as error:
            return BadLine(f"{error} (read as --format {form})") if form in ("etcd", "consul") else error

    def _detect(self, line: int, fields: dict[str, Any], container: str) -> str:
        if container == ETCD_LIST:
            return "etcd"
        if type(fields.get("flags")) is int and fields.keys() - {"namespace", "partition"} == _CONSUL_FIELDS:
            if container == ARRAY:
                return "consul"
            if _is_base64(fields["value"]):
                self._warn(line, "this looks like a Consul record; its base64 is only decoded with --format consul")
        elif "create_revision" in fields and _is_base64(fields.get("key")) and _is_base64(fields.get("value", "")):
            self._warn(line, "this looks like an etcd record; its base64 is only decoded with --format etcd")
        return "json"

    def _etcd(self, line: int, fields: dict[str, Any]) -> Pair:
        if fields.get("lease"):
            self._warn(line, "etcd leases are not imported; keys that had one will not expire")
        if "value" not in fields:
            self._warn(line, "a key has no value and is stored empty; check that the dump did not use --keys-only")
        return from_base64("key", fields.get("key")), from_base64("value", fields.get("value", ""))

    def _consul(self, line: int, fields: dict[str, Any]) -> Pair:
        for name in ("flags", "namespace", "partition"):
            if fields.get(name) not in (None, 0, "", "default"):
                self._warn(line, f"the Consul field {name!r} is not imported")
        key, _ = decode_fields({"key": fields.get("key"), "value": ""})
        return key, b"" if fields.get("value", "") is None else from_base64("value", fields.get("value"))

    def _warn(self, line: int, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self._report(line, message)


def _explained(error: BadLine, line: str, number: int) -> BadLine:
    if line.startswith("```"):
        return BadLine("this line is a Markdown code fence; remove it")
    if number == 1 and not line.startswith(("{", "[")):
        return BadLine(f"neither a JSON record nor a CSV header; {_CSV_ADVICE}")
    return error


def _content(line: str) -> str:
    line = line.strip(_PADDING)
    return "" if line.startswith(_COMMENTS) else line


def _is_document(content: str) -> bool:
    """False for JSON Lines, also if the first line is bad: --skip-bad can only continue in a line-based format."""
    first = content.partition("\n")[0]
    if _is_record(first):
        return False
    if _DOCUMENT.match(content):
        return True
    try:
        return content.startswith("{") and json.JSONDecoder().raw_decode(content)[1] > len(first)
    except ValueError, RecursionError:
        return False


def _is_record(line: str) -> bool:
    try:
        decode_line(line)
    except BadLine:
        return False
    return True


def _is_base64(value: object) -> bool:
    try:
        from_base64("value", value)
    except BadLine:
        return False
    return True
