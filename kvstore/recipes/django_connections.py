"""Recycles Django's database connections around work on a pooled thread, as Django does around a request.

Otherwise a connection that the database has dropped stays with its thread, and fails all later work there.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import Any
from weakref import WeakSet

from kvstore.recipes.tasks import spawn

log = logging.getLogger("kvstore.recipes")
_repairing: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class RecycledConnections:
    """It does nothing unless the application has imported and configured Django.

    `@contextmanager` would assign to a passing exception, and so replace one that is a frozen dataclass.
    """

    def __enter__(self) -> None:
        _close_old()

    def __exit__(self, *_: object) -> None:
        _close_old()


def refuse_quiet_rollback() -> None:
    """Call this inside a hook, after its work. Django's `atomic` rolls back a broken transaction without raising."""
    if (database := _database()) is not None and any(one.needs_rollback for one in database.connections.all()):
        raise sys.modules["django.db.transaction"].TransactionManagementError(
            "the step's SQL transaction can only be rolled back. If the step has caught a database error, "
            "put the statement that may fail in an `atomic` block of its own"
        )


def repair_async_connections() -> None:
    """Call this on the event loop after async work.

    All tasks share one thread for Django's queries. So this closes only broken connections, and does not wait for it.
    """
    loop = asyncio._get_running_loop() if _database() is not None else None
    if loop is not None and loop not in _repairing and not getattr(loop, "simulated", False):
        _repairing.add(loop)
        repair = sys.modules["asgiref.sync"].sync_to_async(_close_broken)
        spawn(repair()).add_done_callback(lambda _: _repairing.discard(loop))


def _database() -> Any:
    module = sys.modules.get("django.db")
    return (
        module if hasattr(module, "close_old_connections") and sys.modules["django.conf"].settings.configured else None
    )


def _close_old() -> None:
    if (database := _database()) is not None:
        try:
            database.reset_queries()  # which it logs if DEBUG is set
            database.close_old_connections()
        except Exception as error:  # work that has succeeded must not be repeated for this
            log.warning("cannot close Django's old database connections: %r", error)


def _close_broken() -> None:
    for connection in _database().connections.all():
        if connection.errors_occurred and connection.connection is not None:
            connection.errors_occurred = False
            if not connection.is_usable():
                connection.close()
