"""Reads the rows of a CSV file for `kvctl import`.

Invariant: the header row decides the separator, and a row with another number of fields is an error. A value that
           contains an unquoted separator is therefore never silently cut short.
Invariant: programs write tabs and bars with quotes, without them, or with backslashes. A row that reads differently in
           those ways is an error, unless the header or `--quoting` says which applies.
"""

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from kvstore.base.decoding import BOM
from kvstore.base.limits import MIB
from kvstore.cli.records import BadLine
from kvstore.cli.text_input import RECORD_CHARS_MAX, RECORD_PARTS_MAX, TextInput, UnreadableInput
from kvstore.cli.transfer.other_fields import PAIR_FIELDS, STORED_FIELDS, meaning_of

_DELIMITERS = ",;\t|"
QUOTINGS = ("csv", "none")
_ESCAPE = re.compile(r"\\[\\ntrN]")  # as PostgreSQL and MySQL write them
_HEADER_CHARS_MAX = 1 * MIB  # of a line that is searched for the header or the separator
_TTL_COLUMN = re.compile(r"ttl[\W_]*ms[)\]]?")  # such as "TTL (ms)"


@dataclass(frozen=True, slots=True)
class Layout:
    delimiter: str
    columns: tuple[str, ...] = ("key", "value")
    header_line: int = 0  # 0 = no header
    padded: bool = False  # as in "key, value": spaces after a separator are not data
    quoting: str | None = None  # one of QUOTINGS; None = not known


def _cells(line: str, delimiter: str) -> list[str]:
    csv.field_size_limit(RECORD_CHARS_MAX)
    try:
        return next(csv.reader([line[:_HEADER_CHARS_MAX].lstrip(BOM)], delimiter=delimiter, skipinitialspace=True), [])
    except csv.Error:
        return []


def _column(cell: str) -> str:
    name = cell.strip().lower()
    return "ttl_ms" if _TTL_COLUMN.fullmatch(name) else name if name in STORED_FIELDS else cell.strip()


def find_header(head: Sequence[str], delimiter: str | None) -> Layout | None:
    """Looks for a row that names a key column and a value column."""
    for number, line in enumerate(head, 1):
        for candidate in delimiter or _DELIMITERS:
            columns = tuple(_column(cell) for cell in _cells(line, candidate))
            names = sorted(name.removesuffix("_base64") for name in columns if name in PAIR_FIELDS)
            if names == ["key", "value"]:
                if columns.count("ttl_ms") > 1:
                    raise UnreadableInput(number, "the CSV header has more than one ttl_ms column")
                quoting = "csv" if line.lstrip(BOM).startswith('"') else None
                return Layout(candidate, columns, number, padded=f"{candidate} " in line, quoting=quoting)
            if set(names) == {"key", "value"}:
                raise UnreadableInput(number, "the CSV header has more than one key or value column")
    return None


def headerless(head: Sequence[str], delimiter: str | None) -> Layout:
    first = next((line for line in head if line.strip()), ",")
    candidates = delimiter or [candidate for candidate in _DELIMITERS if len(_cells(first, candidate)) > 1]
    if len(candidates) != 1:
        raise UnreadableInput(1, "the CSV separator is not evident from the first row; give --delimiter")
    return Layout(candidates[0])


def rows(
    text: TextInput, layout: Layout, warn: Callable[[int, str], None]
) -> Iterator[tuple[int, dict[str, str] | BadLine]]:
    """Yields each row with the line that it starts on. Raises UnreadableInput."""
    for number in range(1, layout.header_line + 1):
        if text.readline().strip() and number < layout.header_line:
            warn(number, f"ignoring the text above the CSV header on line {layout.header_line}")
    start, size, cells_seen = layout.header_line + 1, 0, 0
    kept = [(index, name) for index, name in enumerate(layout.columns) if name in STORED_FIELDS or meaning_of(name)]
    is_unclear = layout.quoting is None and layout.delimiter in "\t|"
    separator = re.escape(layout.delimiter)
    needless_quotes = re.compile(rf'(?:^|{separator})"[^",\r\n{separator}]*+"(?:{separator}|\s*$)')

    def lines() -> Iterator[str]:
        nonlocal size, cells_seen
        while line := text.readline():
            starts_row = size == 0
            size += len(line)
            if size >= RECORD_CHARS_MAX:
                raise UnreadableInput(start, f"the row is longer than {RECORD_CHARS_MAX} bytes; is a quote missing?")
            line = line.lstrip(BOM) if starts_row else line
            if is_unclear and starts_row and needless_quotes.search(line):
                raise _unclear(start, "a cell is in quotes that may be part of its text")
            if (
                size > RECORD_PARTS_MAX and layout.delimiter in line
            ):  # a row goes on in the next line only inside quotes
                cells_seen += _separators(line if starts_row else '"' + line, layout)
                if cells_seen > RECORD_PARTS_MAX:
                    raise UnreadableInput(start, f"the row has more than {RECORD_PARTS_MAX:,} cells; check the quotes")
            yield line

    csv.field_size_limit(RECORD_CHARS_MAX)
    quoting: Literal[0, 3] = csv.QUOTE_NONE if layout.quoting == "none" else csv.QUOTE_MINIMAL
    reader = csv.reader(
        lines(), delimiter=layout.delimiter, skipinitialspace=layout.padded, quoting=quoting, strict=True
    )
    try:
        for cells in reader:
            if is_unclear:
                _require_clear([cells[index] for index, _ in kept if index < len(cells)], cells, layout, start)
            if any(cell.strip(" \t\x1a") for cell in cells):
                yield start, _fields(cells, layout, kept, start, warn)
            start, size, cells_seen = layout.header_line + reader.line_num + 1, 0, 0
    except csv.Error as error:
        raise UnreadableInput(start, f"CSV is malformed: {error}; check the quotes") from None


def _require_clear(stored: list[str], cells: list[str], layout: Layout, line: int) -> None:
    if any(layout.delimiter in cell.partition("\n")[2] for cell in cells):
        raise _unclear(line, "quotes enclose lines that may be rows of their own")
    if layout.delimiter == "\t" and any(map(_ESCAPE.search, stored)):
        raise _unclear(line, "a backslash may begin an escape, which is not decoded (export such data as CSV)")


def _unclear(line: int, cause: str) -> UnreadableInput:
    return UnreadableInput(line, f"{cause}; give --quoting csv if quotes enclose cells, or --quoting none if not")


def _separators(line: str, layout: Layout) -> int:
    """Counts those outside quotes, up to one more than RECORD_PARTS_MAX."""
    if layout.quoting == "none":
        return line.count(layout.delimiter)
    separator, padding = re.escape(layout.delimiter), " *+" if layout.padded else ""
    cells = re.finditer(rf'{padding}(?:"(?:[^"]++|"")*+"?)?[^{separator}]*+({separator})?', line)
    return sum(cell.start(1) >= 0 for cell in islice(cells, RECORD_PARTS_MAX + 1))


def _fields(
    cells: list[str], layout: Layout, kept: list[tuple[int, str]], line: int, warn: Callable[[int, str], None]
) -> dict[str, str] | BadLine:
    if len(cells) != len(layout.columns):
        if cells[0].startswith("```"):
            return BadLine("this line is a Markdown code fence; remove it")
        advice = "; put quotes around a value that contains it" if len(cells) > len(layout.columns) else ""
        return BadLine(
            f"expected {len(layout.columns)} fields separated by {layout.delimiter!r}, found {len(cells)}{advice}"
        )
    if layout.header_line and all(
        _column(cell).lower() == name.lower() for cell, name in zip(cells, layout.columns, strict=True)
    ):
        return BadLine("the CSV header is repeated")
    fields = {name: cells[index] for index, name in kept if cells[index] or name in PAIR_FIELDS}
    if any(cell != cell.strip(" \t\xa0") for name, cell in fields.items() if name in PAIR_FIELDS):
        warn(line, "a key or value starts or ends with a space, which is stored too")
    return fields
