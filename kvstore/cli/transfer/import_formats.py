"""Detects the format of an import and turns its records into keys and values.

Invariant: a file has one format, which --format or its first record gives. A record of another format is a bad one.
Invariant: "key" and "value" are decoded from base64 only if --format says so, or in a whole etcd or Consul dump. A
           record that is cut out of one is also valid as plain text, so it needs --format.
"""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from kvstore.base.decoding import BOM
from kvstore.base.limits import MIB
from kvstore.base.text import counted
from kvstore.cli.records import EXPORT_FAILED, BadLine, decode_fields, from_base64, parse_line, ttl_ms_of
from kvstore.cli.text_input import RECORD_CHARS_MAX, TextInput, UnreadableInput
from kvstore.cli.transfer import csv_input
from kvstore.cli.transfer.completeness import Completeness, IncompleteInput
from kvstore.cli.transfer.json_stream import (
    ARRAY,
    ETCD_LIST,
    SCAN_LIST,
    TOO_MANY_PARTS,
    JsonStream,
    ListEnd,
    is_crowded,
)
from kvstore.cli.transfer.other_fields import CONSUL_FIELDS, check_other_fields

FORMATS = ("auto", "json", "csv", "etcd", "consul")
HELD_RECORDS_MAX = 1_000  # at the start of an etcd dump, until one has a value
_HELD_BYTES_MAX = 4 * MIB  # of their keys
_HEAD_LINES = 50
_PADDING = f" \t\r\n\v\f\x1a{BOM}"  # DOS tools end a file with 0x1A; concatenated files have a BOM in the middle
_COMMENTS = ("#", "//")
_DOCUMENT = re.compile(
    r'\[\s*(\{|\]|\Z)|\{\s*("(count|more|cursor)":\s*[^\s,]++,\s*){0,3}"(header|kvs|items)"\s*:\s*[\[{]|\{\n(?!\{)'
)
_NUMBER = re.compile(r"[0-9]+(\.0)?")  # also as a data frame or a spreadsheet rewrites it
_KVCTL_FIELDS = ["key", "value", "mod_revision", "create_revision", "version"]  # etcd has them in another order
_CSV_ADVICE = "CSV needs a header row with the columns key and value, or --no-header"


Pair = tuple[bytes, bytes]


@dataclass(frozen=True, slots=True)
class ImportOptions:
    format: str = "auto"
    encoding: str | None = None
    delimiter: str | None = None
    no_header: bool = False
    quoting: str | None = None
    ignore_field: tuple[str, ...] = ()
    allow_partial: bool = False
    allow_empty_values: bool = False
    allow_work: bool = False


class Record(NamedTuple):
    line: int
    content: Pair | BadLine
    ordinal: int = 0  # its number in a JSON document, where records can share a line; otherwise 0
    ttl_ms: int = 0


class _Entry(NamedTuple):
    """A record before its fields are read."""

    line: int
    fields: Any  # any JSON value, a BadLine, or the ListEnd that follows a list's records
    container: str = ""
    ordinal: int = 0


class RecordParser:
    """`warn` receives a line and a message, once for each distinct message."""

    def __init__(self, text: TextInput, options: ImportOptions, warn: Callable[[int, str], None]) -> None:
        self._text = text
        self._options = options
        self._report = warn
        self._warned: set[str] = set()
        self._ignored = {name.strip().lower() for name in options.ignore_field}
        self._format = options.format  # "auto" until the first record
        self._plain: set[str] = set()  # formats whose fields a record had, but without base64
        self._has_header = False
        self._has_values = options.allow_empty_values  # in the current etcd dump
        self._held: list[Record] = []

    def records(self) -> Iterator[Record]:
        """Raises UnreadableInput."""
        completeness, is_blank = Completeness(allow_partial=self._options.allow_partial), True
        for line, fields, container, ordinal in self._entries():
            is_blank = False
            if isinstance(fields, ListEnd):
                completeness.end_list(line, fields.records, fields.beside)
                yield from self._end_dump()
            elif completeness.add(line, fields):
                try:
                    record = self._record(line, fields, container, ordinal)
                except BadLine as error:
                    record = Record(line, error, ordinal)
                if self._format == "etcd":
                    yield from self._once_a_value_is_seen(record, isinstance(fields, dict) and "value" in fields)
                else:
                    yield record
        yield from self._end_dump()
        completeness.end(is_blank=is_blank and not self._has_header)

    def _entries(self) -> Iterator[_Entry]:
        options = self._options
        head = self._head()
        content = "\n".join(filter(None, map(_content, head)))
        is_csv = options.format == "csv" or options.no_header or options.delimiter is not None
        if is_csv or (options.format == "auto" and not content.startswith(("{", "["))):
            find_layout = csv_input.headerless if options.no_header else csv_input.find_header
            if layout := find_layout(head, options.delimiter):
                self._format, self._has_header = "csv", layout.header_line > 0
                layout = replace(layout, quoting=options.quoting or layout.quoting)
                return (_Entry(*row) for row in csv_input.rows(self._text, layout, self._warn))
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

    def _lines(self) -> Iterator[_Entry]:
        number = 0
        while line := self._text.readline():
            number += 1
            if len(line) >= RECORD_CHARS_MAX:
                yield _Entry(number, BadLine(f"longer than {RECORD_CHARS_MAX} bytes"))
                while line and not line.endswith(("\n", "\r")):
                    line = self._text.readline()
            elif line := _content(line):
                if line == EXPORT_FAILED:
                    raise IncompleteInput(number, "the export that wrote this input failed here", "repeat the export")
                try:
                    yield _Entry(number, _parse(line))
                except BadLine as error:
                    yield _Entry(number, _explained(error, line, number))

    def _document(self) -> Iterator[_Entry]:
        ordinal = 0
        for line, container, fields in JsonStream(self._text).records():
            ordinal += not isinstance(fields, ListEnd)
            yield _Entry(line, fields, container, ordinal)

    def _record(self, line: int, fields: Any, container: str, ordinal: int) -> Record:
        """Raises BadLine."""
        if not isinstance(fields, dict):
            raise fields if isinstance(fields, BadLine) else BadLine('expected an object with "key" and "value"')
        if self._options.format == "auto" and self._format != "csv":
            self._detect(fields, container)
        if self._format in ("etcd", "consul"):
            pair = _decode_dumped(fields, self._format)
        else:
            pair = decode_fields(fields)
            if len(fields) == 2:
                return Record(line, pair, ordinal)
        if self._ignored:
            fields = {name: value for name, value in fields.items() if name.strip().lower() not in self._ignored}
        ttl_ms = ttl_ms_of(fields)
        check_other_fields(fields, is_consul=self._format == "consul", has_ttl=ttl_ms > 0)
        return Record(line, pair, ordinal, ttl_ms)

    def _detect(self, fields: dict[str, Any], container: str) -> None:
        """Take the file's format from its first record. Raises BadLine if a record has, or may have, another one."""
        looks = "" if len(fields) <= 2 or container == SCAN_LIST else _looks_of(fields)
        is_consul = (container, looks) == (ARRAY, "consul") and type(fields["flags"]) is int
        found = "etcd" if container == ETCD_LIST else "consul" if is_consul else "json"
        if self._format == "auto":
            self._format = found
        if found != self._format:
            raise BadLine(
                f"this record has the format {found}, but the first one has {self._format}; "
                "give --format, or import them from separate files"
            )
        if found == "json" and looks and looks not in self._plain:
            encoded = [fields.get(name, "") for name in (("key", "value") if looks == "etcd" else ("value",))]
            if not all(map(_is_base64, encoded)):
                self._plain.add(looks)
            elif any(encoded):
                raise BadLine(
                    f"this may be a record of {looks}; give --format {looks} to decode its base64, "
                    "or --format json to store it as written"
                )

    def _once_a_value_is_seen(self, record: Record, has_value: bool) -> Iterator[Record]:
        """etcd omits an empty value, and every value with --keys-only. One value shows that the others are empty."""
        self._has_values |= has_value
        self._held.append(record)
        if self._has_values:
            yield from self._held
            self._held.clear()
        elif len(self._held) > HELD_RECORDS_MAX or sum(map(len, self._held_keys())) > _HELD_BYTES_MAX:
            yield from self._end_dump()

    def _held_keys(self) -> list[bytes]:
        return [record.content[0] for record in self._held if not isinstance(record.content, BadLine)]

    def _end_dump(self) -> Iterator[Record]:
        if keys := self._held_keys():
            message = f"the dump has no value in its first {counted(len(keys), 'record')}"
            hint = "take it without --keys-only; if the values are empty, use --allow-empty-values"
            raise IncompleteInput(self._held[0].line, message, hint)
        yield from self._held
        self._held.clear()
        self._has_values = self._options.allow_empty_values

    def _warn(self, line: int, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self._report(line, message)


def _looks_of(fields: dict[str, Any]) -> str:
    """The dump format whose fields a record has, or ""."""
    if _NUMBER.fullmatch(str(fields.get("flags"))) and fields.keys() - CONSUL_FIELDS == {"key", "value"}:
        return "consul"
    is_etcd = "create_revision" in fields and "key" in fields and "value_base64" not in fields
    return "etcd" if is_etcd and list(fields) != _KVCTL_FIELDS else ""


def _decode_dumped(fields: dict[str, Any], form: str) -> Pair:
    try:
        if form == "etcd":
            return from_base64("key", fields.get("key")), from_base64("value", fields.get("value", ""))
        key, _ = decode_fields({"key": fields.get("key"), "value": ""})
        return key, b"" if fields.get("value", "") is None else from_base64("value", fields.get("value"))
    except BadLine as error:
        raise BadLine(f"{error} (read as --format {form})") from None


def _parse(line: str) -> dict[str, Any]:
    if is_crowded(line):
        raise BadLine(TOO_MANY_PARTS)
    return parse_line(line)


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
    if not content.startswith("{") or is_crowded(content):
        return False
    try:
        return json.JSONDecoder().raw_decode(content)[1] > len(first)
    except ValueError, RecursionError:
        return False


def _is_record(line: str) -> bool:
    try:
        decode_fields(_parse(line))
    except BadLine:
        return False
    return True


def _is_base64(value: object) -> bool:
    try:
        from_base64("value", value)
    except BadLine:
        return False
    return True
