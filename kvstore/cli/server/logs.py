"""How a node's log lines look: level, node name, logger, message, and the `extra` fields as key=value or JSON.

Invariant: one record is one line, whatever a message contains; a traceback stays inside the line in JSON and is
           indented in text.
Invariant: no character that controls a terminal, ends a line or reverses text is written as it is.
"""

import json
import logging
import re
import sys
import time
from collections.abc import Mapping
from typing import Any, TextIO

import msgspec

from kvstore.system.queued_output import plain_notice, queue_stream

_STANDARD = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    """What the caller passed as `extra`."""
    return {name: value for name, value in record.__dict__.items() if name not in _STANDARD}


def _time(record: logging.LogRecord) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z"


def _short(logger: str) -> str:
    return logger.removeprefix("kvstore.").removeprefix("server.")


def _one_line(text: str) -> str:
    if not _CONTROL.search(text):
        return text
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], text.replace("\\", "\\\\"))


class TextFormatter(logging.Formatter):
    """2026-01-31T12:00:00.123Z INFO  n1 replica.host: became leader shard=2 term=3"""

    def __init__(self, node: str) -> None:
        super().__init__()
        self.node = node

    def format(self, record: logging.LogRecord) -> str:
        fields = "".join(_one_line(f" {name}={value!s}") for name, value in _fields(record).items())
        message = _one_line(record.getMessage())
        line = f"{_time(record)} {record.levelname:<7} {self.node} {_short(record.name)}: {message}{fields}"
        if record.exc_info:
            line += "".join(f"\n    {_one_line(part)}" for part in self.formatException(record.exc_info).split("\n"))
        return line


class JsonFormatter(logging.Formatter):
    """{"time": ..., "level": "info", "node": "n1", "logger": ..., "message": ..., fields...}"""

    def __init__(self, node: str) -> None:
        super().__init__()
        self.node = node

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "node": self.node,
            "logger": record.name,
            "message": record.getMessage(),
        }
        for name, value in _fields(record).items():
            line.setdefault(name, _plain(value) if isinstance(value, bytes) else value)  # text, not base64
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        try:
            text = msgspec.json.encode(line, enc_hook=_plain).decode()
        except TypeError, UnicodeEncodeError:  # a key of None, or a file name that is not UTF-8
            text = json.dumps(line, default=_plain)
        return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return dict(value)
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else str(value)


def notice_record(lines: int) -> logging.LogRecord:
    return logging.LogRecord("kvstore.log", logging.WARNING, "", 0, plain_notice(lines), None, None)


def configure(*, node: str, form: str, level: str, stream: TextIO | None = None) -> logging.Handler:
    """Log records at `level` and above to stderr, which then never blocks, or to `stream`. Returns the handler."""
    output = None if stream else queue_stream("stderr")
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(JsonFormatter(node) if form == "json" else TextFormatter(node))
    if output is not None:
        output.notice = lambda lines: handler.format(notice_record(lines))
    root = logging.getLogger()
    root.addHandler(handler)
    root.setLevel(level.upper())
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    logging.getLogger("aiohttp.access").setLevel(logging.WARNING)
    return handler
