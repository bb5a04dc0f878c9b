"""The log of the commands that write cuts: one line on stderr per event.

Invariant: a log that is closed, full or not read does not stop the archive. Its lines are dropped.
"""

from __future__ import annotations

import logging
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kvstore.base.times import format_ms
from kvstore.cli.render import counted, visible

PATIENCE_SECONDS = 1.0  # with a reader that has kept up so far
LINE_BYTES_MAX = 4_000  # a pipe that is writable takes 4,096 without blocking

logger = logging.getLogger("kvstore.archive")


class _LogLines(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        if not _is_writable(0 if self._dropped else PATIENCE_SECONDS):
            self._dropped += 1
            return
        time = format_ms(int(record.created * 1_000))
        level = "" if record.levelno <= logging.INFO else f"{record.levelname.lower()}: "
        text = f"{time} {level}{visible(record.getMessage())}"
        if self._dropped:
            text = f"{time} warning: {counted(self._dropped, 'line')} dropped, because the log was not read\n{text}"
            self._dropped = 0
        with suppress(OSError):
            # Unlike click.echo, print goes through a progress bar, which then moves below the line.
            print(text.encode()[:LINE_BYTES_MAX].decode(errors="ignore"), file=sys.stderr, flush=True)


def _is_writable(seconds: float) -> bool:
    try:
        return bool(select.select([], [sys.stderr], [], seconds)[1])
    except (OSError, TypeError, ValueError):  # Windows, or a stream without a file descriptor
        return True


@contextmanager
def log_lines(lowest: int = logging.INFO) -> Iterator[None]:
    handler, level = _LogLines(), logger.level
    logger.addHandler(handler)
    logger.setLevel(lowest)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
