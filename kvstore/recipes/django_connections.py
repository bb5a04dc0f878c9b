"""Recycles Django's database connections around work on a pooled thread, as Django does around a request.

Otherwise a connection that the database has dropped stays with its thread, and fails all later work there.
"""

import asyncio
import logging
import sys
import traceback
from contextlib import suppress
from types import TracebackType
from typing import Any
from weakref import WeakSet

from kvstore.recipes.tasks import spawn

log = logging.getLogger("kvstore.recipes")
_queued: WeakSet[asyncio.AbstractEventLoop] = WeakSet()  # loops whose repair has not begun


class RecycledConnections:
    """It does nothing unless the application has imported and configured Django.

    `@contextmanager` would assign to a passing exception, and so replace one that is a frozen dataclass.
    """

    def __enter__(self) -> None:
        _close_old()
        self._outer = _in_atomic()  # a test may share its own connection with this thread

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        """Invariant: the thread keeps no open transaction, and work that has left one is no success."""
        if _in_atomic() - self._outer:
            traceback.clear_frames(trace)  # a generator that they hold then leaves its block, on this thread
        for alias in (left := _in_atomic() - self._outer):
            with suppress(Exception):
                _database().connections[alias].close()
            del _database().connections[alias]
        _close_old()
        if left and error is None:
            raise _transaction_error("the code has returned inside an `atomic` block, whose writes were rolled back")


def refuse_quiet_rollback() -> None:
    """Call this inside a hook, after its work. Django's `atomic` rolls back a broken transaction without raising."""
    if (database := _database()) is not None and any(one.needs_rollback for one in database.connections.all()):
        raise _transaction_error(
            "the step's SQL transaction can only be rolled back. If the step has caught a database error, "
            "put the statement that may fail in an `atomic` block of its own"
        )


def repair_async_connections() -> None:
    """Call this on the event loop after async work.

    All tasks share one thread for Django's queries. So this closes only broken connections, and does not wait for it.

    Invariant: a repair begins after this call. One that has already begun may have missed the caller's failure.
    """
    loop = asyncio._get_running_loop() if _database() is not None else None
    if loop is not None and loop not in _queued and not getattr(loop, "simulated", False):
        _queued.add(loop)
        repair = sys.modules["asgiref.sync"].sync_to_async(_close_broken)
        spawn(repair(loop)).add_done_callback(lambda _: _queued.discard(loop))  # if it was cancelled first


def _database() -> Any:
    module = sys.modules.get("django.db")
    return (
        module if hasattr(module, "close_old_connections") and sys.modules["django.conf"].settings.configured else None
    )


def _in_atomic() -> set[str]:
    database = _database()
    return {one.alias for one in database.connections.all() if one.in_atomic_block} if database else set()


def _transaction_error(message: str) -> Any:
    return sys.modules["django.db.transaction"].TransactionManagementError(message)


def _close_old() -> None:
    if (database := _database()) is not None:
        try:
            database.reset_queries()  # which it logs if DEBUG is set
            database.close_old_connections()
        except Exception as error:  # work that has succeeded must not be repeated for this
            log.warning("cannot close Django's old database connections: %r", error)


def _close_broken(loop: asyncio.AbstractEventLoop) -> None:
    _queued.discard(loop)
    for connection in _database().connections.all():
        if connection.errors_occurred and connection.connection is not None:
            connection.errors_occurred = False
            if not connection.is_usable():
                connection.close()
