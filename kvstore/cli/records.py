"""Keys and values as text: the lines of import and export, the JSON of the commands, and what a table shows.

In JSON a bytes field `key` is written as `"key"` where it is UTF-8 and as `"key_base64"` where not.

Invariant: `decode_fields(parse_line(encode_line(key, value))) == (key, value)` for all bytes.
Invariant: `readable` gives printable text without line breaks, and different bytes never look the same.
Invariant: what `typed` gives can be given to a command as a key, and is the same key there (`data.KEY`).
Invariant: a lone value is escaped only for a terminal (`print_value`). A listing always is, since it needs its line
           breaks and tabs as separators.
"""

import base64
import json
import re
import sys
from typing import Any

import click
import msgspec

from kvstore.base.limits import TTL_MS_MAX

AS_BASE64 = "@base64:"  # before a key or value on the command line that no shell can pass as it is
EXPORT_FAILED = '{"error":"the export failed, so this output is incomplete"}'  # its last line; no import accepts it


class BadLine(ValueError):
    """An import line is not a valid record."""


_decode = msgspec.json.Decoder().decode
_NOT_UNICODE = (
    "is not valid UTF-8 or Unicode; give the file's encoding (such as --encoding cp1252), "
    "or use key_base64 and value_base64 for binary data"
)
_JSON_TYPES = {dict: "an object", list: "an array", bool: "a boolean", int: "a number", float: "a number"}


def parse_line(line: bytes | str) -> dict[str, Any]:
    """The JSON object on one line. Raises BadLine."""
    try:
        try:
            fields = _decode(line)
        except msgspec.ValidationError, UnicodeEncodeError:
            fields = json.loads(line)  # a huge number or an undecodable byte is harmless in a field that is ignored
    except UnicodeError:
        raise BadLine(f"the line {_NOT_UNICODE}") from None
    except RecursionError:
        raise BadLine("JSON is nested too deeply") from None
    except json.JSONDecodeError as error:
        raise BadLine(f"JSON is malformed, or the line {_NOT_UNICODE} (column {error.colno})") from None
    except (msgspec.DecodeError, ValueError) as error:
        raise BadLine(str(error)) from None
    if not isinstance(fields, dict):
        raise BadLine('expected an object with "key" and "value"')
    return fields


def decode_fields(fields: dict[str, Any]) -> tuple[bytes, bytes]:
    """The key and value of a record. Other fields, such as a revision, are ignored. Raises BadLine."""
    return _bytes_of(fields, "key", "key_base64"), _bytes_of(fields, "value", "value_base64")


def ttl_ms_of(fields: dict[str, Any]) -> int:
    """A record's TTL, or 0 if the field is missing, null or blank. Raises BadLine."""
    given = fields.get("ttl_ms")
    text = str(given).strip() if isinstance(given, str | int | float) else None
    if given is None or text == "":
        return 0
    # Spreadsheets round to the digits they show: 3.600000E+06 is exact, but 3.60E+06 may have been 3,604,999.
    scientific = re.fullmatch(r"([1-9])[.,]([0-9]{1,20})[Ee]\+?([0-9]{1,3})", text or "")
    if scientific and len(scientific[2].rstrip("0")) <= int(scientific[3]) <= len(scientific[2]):
        text = scientific[1] + scientific[2][: int(scientific[3])]
    # Data frames write 5000.0 in a column with gaps. 5.000 is refused: it means 5,000 in many countries.
    found = re.fullmatch(r"([0-9]{1,12})(\.0)?", text or "")
    if found is None or not 0 < int(found[1]) <= TTL_MS_MAX:
        shown = "" if text is None else f", not {text[:40]!r}"
        shown += " (scientific notation must show every digit)" if scientific and found is None else ""
        raise BadLine(f"ttl_ms must be a whole number from 1 to {TTL_MS_MAX}{shown}; leave it empty for no TTL")
    return int(found[1])


def _bytes_of(fields: dict[str, Any], name: str, encoded_name: str) -> bytes:
    text, encoded = fields.get(name), fields.get(encoded_name)
    if text is None and encoded is not None:
        return from_base64(encoded_name, encoded)
    if encoded is not None or name not in fields:
        raise BadLine(f"exactly one of {name!r} and {encoded_name!r} is required")
    if not isinstance(text, str):
        raise _not_a_string(name, text)
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise BadLine(f"{name} {_NOT_UNICODE}") from None


def from_base64(name: str, encoded: object) -> bytes:
    """Decodes the field `name`. Raises BadLine."""
    if not isinstance(encoded, str):
        raise _not_a_string(name, encoded)
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError as error:
        raise BadLine(f"{name} is not base64: {error}") from None


def _not_a_string(name: str, value: object) -> BadLine:
    if value is None:
        return BadLine(f"{name} is null; it must be a string")
    return BadLine(f"{name} must be a string, not {_JSON_TYPES[type(value)]}")


def field(name: str, data: bytes) -> dict[str, str]:
    """The JSON field of some bytes."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def encode_line(key: bytes, value: bytes, ttl_ms: int = 0) -> bytes:
    """One line of an export, with its line break."""
    try:
        fields: dict[str, Any] = {"key": key.decode(), "value": value.decode()}
    except UnicodeDecodeError:
        fields = field("key", key) | field("value", value)
    if ttl_ms:
        fields["ttl_ms"] = ttl_ms
    return msgspec.json.encode(fields) + b"\n"


def record(key: bytes, found: Any, *, value: bool = True) -> dict[str, Any]:
    """The JSON of a stored key. `found` has value, mod_revision, create_revision and version (Found, Item)."""
    return {
        **field("key", key),
        **(field("value", found.value) if value else {}),
        "mod_revision": found.mod_revision,
        "create_revision": found.create_revision,
        "version": found.version,
    }


def readable(data: bytes) -> str:
    """Decode as UTF-8, escaping backslashes and unprintable characters as in a Python literal."""
    text = data.decode("utf-8", "surrogateescape")
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(_visible(character) for character in text)


def print_value(data: bytes) -> None:
    """Print a command's one result and a line break. A pipe or file gets the exact bytes, whatever its encoding."""
    click.echo(readable(data) if sys.stdout.isatty() else data)


def typed(key: bytes) -> str:
    """A key as one types it on the command line."""
    text = key.decode("utf-8", "surrogateescape")
    if text.isprintable() and not text.startswith(AS_BASE64):
        return text
    return AS_BASE64 + base64.b64encode(key).decode()


def _visible(character: str) -> str:
    if 0xDC80 <= ord(character) <= 0xDCFF:  # a byte that is not UTF-8, kept by surrogateescape
        return f"\\x{ord(character) - 0xDC00:02x}"
    if 0x80 <= ord(character) <= 0xFF and not character.isprintable():  # \xNN would look like such a byte
        return f"\\u{ord(character):04x}"
    if character == "\\" or not character.isprintable():
        return character.encode("unicode_escape").decode()
    return character


def shortened(data: bytes, width: int) -> str:
    """Truncate to `width` characters; a truncated value ends with its total size."""
    text = readable(data[: width * 4])
    if len(text) <= width and len(data) <= width * 4:
        return text
    tail = f"… ({len(data):,} bytes)"
    return text[: max(1, width - len(tail))] + tail
