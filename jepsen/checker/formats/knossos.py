"""Reads Knossos histories: one EDN vector or list of maps.

`:fail` means not applied, even for compare-and-set. `:info` means unknown. `:ok :read nil` carries no information and
is always legal. A non-integer process is the nemesis.
"""

from collections.abc import Iterator

from jepsen.checker.formats import edn
from jepsen.checker.history import Event, HistoryError, freeze

TYPES = {"invoke", "ok", "fail", "info"}


def events(text: str) -> Iterator[Event]:
    for value, line in edn.read_elements(text):
        if not isinstance(value, dict):
            raise HistoryError(line, f"a history must be a list of maps; found {value!r:.60}")
        yield _event(value, line)


def _event(fields: dict[object, object], line: int) -> Event:
    missing = [name for name in ("process", "type", "f") if name not in fields]
    if missing:
        raise HistoryError(line, f"{fields!r} lacks :{', :'.join(missing)}")
    kind, f = str(fields["type"]), str(fields["f"])
    if kind not in TYPES:
        raise HistoryError(line, f"{fields!r}: type must be one of {', '.join(sorted(TYPES))}")
    process = fields["process"]
    time = fields.get("time")
    error = fields.get("error")
    value = freeze(fields.get("value"))
    return Event(
        line=line,
        process=process if isinstance(process, int) else str(process),
        type=kind,
        f=f,
        key=freeze(fields.get("key")),
        value=value,
        time=time if isinstance(time, int) else None,
        error=None if error is None else str(error),
        silent=kind == "ok" and f == "read" and value is None,
    )
