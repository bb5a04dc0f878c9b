"""Recycles Django's database connections around work on a pooled thread, as Django does around a request.

Otherwise a connection that the database has dropped stays with its thread, and fails all later work there.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

log = logging.getLogger("kvstore.recipes")


@contextmanager
def recycled_connections() -> Iterator[None]:
    """It does nothing unless the application has imported and configured Django."""
    _close_old()
    try:
        yield
    finally:
        _close_old()


def _close_old() -> None:
    close = getattr(sys.modules.get("django.db"), "close_old_connections", None)
    if close is not None and sys.modules["django.conf"].settings.configured:
        try:
            close()
        except Exception as error:  # work that has succeeded must not be repeated for this
            log.warning("cannot close Django's old database connections: %r", error)
