"""The times, cursors and changes in requests and responses that read a range's past."""

import struct
from collections.abc import Mapping
from typing import Any

from kvstore.base.errors import Invalid
from kvstore.base.times import format_ms, parse_rfc_3339, to_ms
from kvstore.base.url_base64 import from_url_base64, to_url_base64
from kvstore.operations.past import NEWEST, OLDEST, Mark, TimedChange
from kvstore.server.api.http.encoding import Format, bytes_field, found_json, found_msgpack

_CURSOR_VERSION = 2  # that of a scan's cursor is 1
_CURSOR = struct.Struct(">BQQ")


def time_in(query: Mapping[str, bytes], name: str) -> int | None:
    """Unix milliseconds. Raises Invalid."""
    if name not in query:
        return None
    text = query[name].decode("latin-1")
    if text[-6:-5] == " " and len(text) > len("2026-03-01 14:05"):  # an offset's unescaped + arrives as a space
        text = f"{text[:-6]}+{text[-5:]}"
    try:
        return to_ms(parse_rfc_3339(text))
    except ValueError as error:
        raise Invalid(f"{name}: {error}") from None


def marks_in(query: Mapping[str, bytes]) -> tuple[Mark, Mark]:
    """Where a page of changes begins, and where the listing stops. Raises Invalid."""
    since, until = time_in(query, "since"), time_in(query, "until")
    first, stop = NEWEST if until is None else Mark(until), OLDEST if since is None else Mark(max(1, since))
    if first.time_ms < stop.time_ms:
        raise Invalid("since must not be later than until")
    if "cursor" not in query:
        return first, stop
    try:
        data = from_url_base64(query["cursor"])
        version, time_ms, revision = _CURSOR.unpack_from(data)
        mark = Mark(time_ms, revision, data[_CURSOR.size :])
        if version == _CURSOR_VERSION and first.order <= mark.order < stop.order:
            return mark, stop
    except ValueError, struct.error:
        pass
    raise Invalid("invalid cursor; pass the cursor from the previous page unchanged, with the same query")


def encode_mark(mark: Mark | None) -> str | None:
    if mark is None:
        return None
    return to_url_base64(_CURSOR.pack(_CURSOR_VERSION, *mark[:2]) + mark.key)


def change_document(change: TimedChange, format_: Format) -> dict[str, Any]:
    as_json = format_ is Format.JSON
    found = found_json if as_json else found_msgpack
    return {
        "type": "put" if change.record else "delete",
        "time": format_ms(change.time_ms) if change.time_ms else None,
        **(bytes_field("key", change.key) if as_json else {"key": change.key}),
        **(found(change.record) if change.record else {"mod_revision": change.revision}),
        "previous": found(change.previous) if change.previous else None,
    }
