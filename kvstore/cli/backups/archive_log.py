"""The log of the commands that write cuts: one line on stderr per event.

Invariant: a log that is closed, full or not read does not stop the archive. See system/queued_output.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kvstore.base.text import visible
from kvstore.base.times import format_ms
from kvstore.cli.server.logs import notice_record
from kvstore.system.queued_output import queue_stream

logger = logging.getLogger("kvstore.archive")


class _LogLines(logging.Handler):
    def format(self, record: logging.LogRecord) -> str:
        level = "" if record.levelno <= logging.INFO else f"{record.levelname.lower()}: "
        return f"{format_ms(int(record.created * 1_000))} {level}{visible(record.getMessage())}"

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            # Unlike click.echo, print goes through a progress bar, which then moves below the line.
            print(self.format(record), file=sys.stderr, flush=True)


@contextmanager
def log_lines(lowest: int = logging.INFO) -> Iterator[None]:
    handler, level = _LogLines(), logger.level
    if output := queue_stream("stderr"):
        output.notice = lambda lines: handler.format(notice_record(lines))
    logger.addHandler(handler)
    logger.setLevel(lowest)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
