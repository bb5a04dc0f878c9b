"""The native history format: one JSON object per line, specified in jepsen/README.md.

    optional header: {"history": 1, "model": "register", "seed": 7}
    event: {"process": 3, "type": "invoke", "f": "cas", "key": "k1", "value": [1, 2], "time": 1234567}

`type` is invoke, ok, fail (not applied) or info (unknown). A `fail` with `"observed": value` or `"error": "CONFLICT"`
is checked as an observation.

Invariant: an unparsable last line without a newline is treated as truncated by a crash: it is ignored and
    History.truncated is set. Any other malformed line is an error.
"""

from collections.abc import Iterable, Iterator
from typing import IO

import msgspec

from jepsen.checker.history import Event, HistoryError, Value, freeze

VERSION = 1
TYPES = frozenset({"invoke", "ok", "fail", "info"})
CONFLICT = "CONFLICT"
LINE_BYTES_MAX = 16 << 20
"""Exceeds any store response (4 MiB in base64, plus key). A longer line means that the file is not a history."""


class HistoryWriter:
    """Writes events as they happen, one write per line, so a killed process leaves at most one truncated line."""

    def __init__(self, file: IO[bytes], **header: object) -> None:
        self._file = file
        self._file.write(msgspec.json.encode({"history": VERSION, **header}) + b"\n")

    def write(
        self,
        process: int | str,
        type: str,
        f: str,
        *,
        time: int,
        key: object = None,
        value: object = None,
        **more: object,
    ) -> None:
        """Write one event. `more` may hold error and observed. Values must be JSON types; the caller encodes bytes."""
        assert type in TYPES, type
        fields: dict[str, object] = {"process": process, "type": type, "f": f}
        if key is not None:
            fields["key"] = key
        fields |= {"value": value, "time": time, **more}
        self._file.write(msgspec.json.encode(fields) + b"\n")


class Reader:
    """Parses byte lines into events lazily, setting `meta` and `truncated` as it goes."""

    def __init__(self) -> None:
        self.meta: dict[str, object] = {}
        self.truncated = False

    def events(self, lines: Iterable[bytes]) -> Iterator[Event]:
        for number, line in enumerate(lines, start=1):
            if not line.strip():
                continue
            if len(line) > LINE_BYTES_MAX:
                raise HistoryError(number, f"the line has {len(line)} bytes; the limit is {LINE_BYTES_MAX}")
            try:
                fields = msgspec.json.decode(line)
            except (ValueError, RecursionError) as error:
                if line.endswith(b"\n"):
                    raise HistoryError(number, f"no JSON: {error}") from error
                self.truncated = True
                return
            if not isinstance(fields, dict):
                raise HistoryError(number, f"each line must be one JSON object, not {fields!r:.80}")
            if number == 1 and "history" in fields and "type" not in fields:
                self._header(fields)
            else:
                yield _event(fields, number)

    def _header(self, fields: dict[str, object]) -> None:
        if fields["history"] != VERSION:
            raise HistoryError(1, f"unsupported format version {fields['history']!r}; expected {VERSION}")
        self.meta = {name: value for name, value in fields.items() if name != "history"}


def _event(fields: dict[str, object], line: int) -> Event:
    process, kind, f = fields.get("process"), fields.get("type"), fields.get("f")
    if isinstance(process, bool) or not isinstance(process, int | str):
        raise HistoryError(line, f"process must be an integer (a client) or a string (a nemesis), not {process!r}")
    if kind not in TYPES:
        raise HistoryError(line, f"type must be one of {', '.join(sorted(TYPES))}, not {kind!r}")
    if not isinstance(f, str) or not f:
        raise HistoryError(line, f"f must be an operation name, not {f!r}")
    time = fields.get("time")
    if time is not None and (isinstance(time, bool) or not isinstance(time, int)):
        raise HistoryError(line, f"time must be integer nanoseconds, not {time!r}")
    error = fields.get("error")
    return Event(
        line=line,
        process=process,
        type=str(kind),
        f=f,
        key=freeze(fields.get("key")),
        value=freeze(fields.get("value")),
        time=time,
        error=None if error is None else str(error),
        observed=_observed(fields, kind, error),
    )


def _observed(fields: dict[str, object], kind: object, error: object) -> tuple[Value, ...] | None:
    if kind != "fail":
        return None
    if "observed" in fields:
        return (freeze(fields["observed"]),)
    return () if error == CONFLICT else None
