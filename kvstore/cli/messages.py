"""Prints the notes and warnings of the packages below the command line."""

import logging

from kvstore.base.text import visible
from kvstore.cli.render import note, warn
from kvstore.remote.reporting import logger


class _Printer(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            warn(record.getMessage())
        else:
            note(visible(record.getMessage()))


_PRINTER = _Printer()


def print_messages() -> None:
    """From now on. Calling it again has no effect."""
    logger.addHandler(_PRINTER)
    logger.setLevel(logging.INFO)
    logger.propagate = False
