"""Refuses a client's writes inside the function of one of its transactions, and adds its reads to that transaction.

Such a write would not be part of the transaction. It would be repeated with every attempt, and if it changed a key that
the function has read, it would itself cause the next attempt. A read that the commit did not validate would lose
updates.

Invariant: only the function's own context, and the tasks and threads that copy it, are affected, and only until the
           function returns.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from kvstore.client.dispatch.dispatcher import Dispatcher
from kvstore.client.features.walks import ReadPage
from kvstore.operations import Compare, Condition, Found, Page, RangeIs, Scan
from kvstore.operations.workspace import Workspace

NESTED = (
    "a write through the client inside a transaction's function would be repeated with each attempt: "
    "write through the transaction, or after transact() has returned"
)

RUNNING: ContextVar[tuple[RunningFunction, ...]] = ContextVar("transaction functions", default=())


class RunningFunction:
    """Marks the current context while a transaction's function runs."""

    __slots__ = ("_outer", "dispatcher", "workspace")

    def __init__(self, dispatcher: Dispatcher, workspace: Workspace) -> None:
        self.workspace = workspace
        self.dispatcher: Dispatcher | None = dispatcher  # identifies the client; None once the function has returned
        outer = self._outer = RUNNING.get()
        RUNNING.set((*filter(lambda one: one.dispatcher, outer), self) if outer else (self,))

    def end(self) -> None:
        """A coroutine that is garbage collected calls this in another context, which must stay as it is."""
        if self in RUNNING.get():
            RUNNING.set(self._outer)
        self.dispatcher, self._outer = None, ()


def is_running(dispatcher: Dispatcher) -> bool:
    """Whether the caller is inside a function of one of this client's transactions."""
    return any(function.dispatcher is dispatcher for function in RUNNING.get())


def check_may_write(dispatcher: Dispatcher) -> None:
    """Raises RuntimeError. Hot paths call it only if `RUNNING` is not empty."""
    if is_running(dispatcher):
        raise RuntimeError(NESTED)


def join_reads(dispatcher: Dispatcher, conditions: Iterable[Condition]) -> None:
    """Have the innermost running transaction of this client validate what was read beside it. Raises TooLarge."""
    for function in reversed(RUNNING.get()):
        if function.dispatcher is dispatcher:
            return function.workspace.join(conditions)
    return None


def unchanged(key: bytes, record: object) -> Compare:
    """The condition that a read of the key would have the same result."""
    return Compare(key, "mod_revision", "==", record.mod_revision if type(record) is Found else 0)


async def joined_page(dispatcher: Dispatcher, read_page: ReadPage, scan: Scan) -> Page:
    """Read a page for the running transaction. Its validation also makes the pages of a scan one moment."""
    start, end = scan.start, scan.end  # sending clips the scan to a shard
    page = await read_page(scan)
    if page.cursor is not None:
        start, end = (page.cursor, end) if scan.reverse else (start, page.cursor)
    if not end or start < end:
        join_reads(dispatcher, [RangeIs(start, end, sorted([(one.key, one.mod_revision) for one in page.items]))])
    return page


@contextmanager
def writes_allowed() -> Iterator[None]:
    """For a write that is harmless to repeat, or to keep if the transaction fails."""
    token = RUNNING.set(())
    try:
        yield
    finally:
        RUNNING.reset(token)
