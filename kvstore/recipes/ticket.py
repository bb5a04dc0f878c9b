"""One place in the queue of a lock or election: a key under a lease. The oldest key holds the lock.

Tickets at the front watch the whole queue, so the holder's delete event alone hands the lock over. Every other ticket
watches one key a few places ahead. A release therefore wakes a bounded number of waiters.

Invariant: a queue lies in one key group, so its revisions compare and one watch delivers its changes in order.
Invariant: a ticket is granted only by a state of the queue that contains its key and no older one.
Invariant: a key is written once, and deleted only when that write can no longer be applied. Otherwise its lease ends.
"""

import asyncio
import math
from collections.abc import Iterable
from contextlib import AsyncExitStack, suppress
from weakref import WeakKeyDictionary

from kvstore.client import (
    Client,
    Compare,
    Conflict,
    Event,
    Item,
    KVError,
    Lease,
    LeasedPut,
    LeaseNotFound,
    Page,
    Scan,
    Timeout,
)
from kvstore.recipes.local_copy import Records, follow
from kvstore.recipes.tasks import first, spawn, stop, while_leased

FRONT = 3  # tickets that watch the whole queue, including the holder's
REQUEST_SECONDS = 5.0  # the least that a caller waits to join the queue, and the most that it waits to leave
RETRY_SECONDS = 0.5
SUFFIX_BYTES = 29  # a lease id and a counter
PAGE_TICKETS = 100  # fewer than this always fit in one page of a listing


_issued: WeakKeyDictionary[Lease, int] = WeakKeyDictionary()


class LockTimeout(Timeout):
    """The lock was not acquired, or the election not won, within the timeout."""


class JoinTimeout(LockTimeout):
    """The contender could not even join the queue, so it does not know whether another holds the lock."""


class LockLost(Conflict):
    """A holder lost its lock, or a waiter its place, because its lease ended or its key was deleted."""


def queue_of[R: Item | Event](prefix: bytes, records: Iterable[R]) -> list[R]:
    """The tickets, oldest first. Longer keys belong to a queue whose name starts with this prefix."""
    size = len(prefix) + SUFFIX_BYTES
    return sorted((one for one in records if len(one.key) == size), key=lambda one: one.create_revision)


class Ticket:
    def __init__(self, kv: Client, prefix: bytes, value: bytes, ttl: float, shared: Lease | None) -> None:
        """Start joining the queue. The caller must call `leave`, whatever happens."""
        self.key = b""
        self.token = 0
        self.was_missing = False  # `leave` found that the key no longer existed
        self._kv = kv
        self._prefix = prefix
        self._lease = self._shared = shared
        self._own_lease = AsyncExitStack()
        self._ahead: list[bytes] = []
        self._granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._removed = self._paged = False
        self._joining = spawn(self._join(value, ttl))
        self._watching = spawn(self._watch())
        self._leaving: asyncio.Task[None] | None = None

    @property
    def lost(self) -> bool:
        return self._removed or self._watching.done() or (self._lease is not None and self._lease.lost)

    @property
    def is_leaving(self) -> bool:
        return self._leaving is not None

    @property
    def remaining(self) -> float:
        return 0.0 if self.lost or self._lease is None else self._lease.remaining

    async def wait_granted(self, timeout: float | None) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        await first(self._joining, self._watching, timeout=None if timeout is None else max(timeout, REQUEST_SECONDS))
        if self._joining.done() and not self._joining.cancelled():
            self._joining.result()
        await first(self._granted, self._watching, timeout=timeout and max(0, began + timeout - loop.time()))
        if self._granted.done() and self._paged:  # pages are not one state: the key may have gone between two
            done = await self._kv.txn([Compare(self.key, "create_revision", "==", self.token)], [])
            self._removed |= done.failed is not None
        if self._watching.done() and not self._watching.cancelled():
            self._watching.result()
        if self.lost:  # checked last: the process may have been paused since the grant
            raise LockLost("the waiter lost its place: its lease ended, or its key was deleted")
        if not self.token:
            cause = "the cluster may be unreachable, or the keyspace at its quota or rate limit"
            raise JoinTimeout(f"the queue could not be joined in time: {cause}", definite=True)
        if not self._granted.done():
            raise LockTimeout(f"not acquired within {timeout:g} s", definite=True)

    async def wait_lost(self, timeout: float | None) -> None:
        await first(self._watching, timeout=timeout)

    async def leave(self) -> None:
        """Remove the key. This continues in the background if it takes long or the caller is cancelled."""
        self._removed = True
        self._leaving = self._leaving or spawn(self._leave())
        await first(self._leaving, timeout=REQUEST_SECONDS)

    async def _join(self, value: bytes, ttl: float) -> None:
        lease = self._lease = self._shared or await self._own_lease.enter_async_context(self._kv.lease(ttl))
        number = _issued[lease] = _issued.get(lease, 0) + 1
        self.key = b"%b%016x-%012x" % (self._prefix, lease.id, number)
        put, scan = LeasedPut(0, self.key, value, lease.id), Scan(0, self._prefix, self._prefix + b"\xff")
        try:  # without a timeout, the client repeats the write until it knows the outcome
            done = await while_leased(lease, self._kv.txn([], [put, scan], timeout=math.inf))
        except LeaseNotFound:
            done = None
        except KVError as error:
            if not error.definite:  # the key may still appear, and would block the queue
                await lease.revoke()
            raise
        if done is None:
            raise LockLost("the lease has ended")
        token, page = done.results
        assert isinstance(token, int) and isinstance(page, Page)
        self.token = token
        if page.cursor is None:
            self._locate(page.items)

    def _locate(self, records: Iterable[Item | Event]) -> None:
        queue = [one.key for one in queue_of(self._prefix, records) if one.create_revision <= self.token]
        self._ahead = queue[:-1]
        if not queue or queue[-1] != self.key:
            self._removed = True
        elif not self._ahead and not self._granted.done():
            self._granted.set_result(None)

    async def _watch(self) -> None:
        """Ends when the key or the lease is lost."""
        await first(self._joining)
        self._joining.result()
        assert self._lease is not None
        await while_leased(self._lease, self._advance())

    async def _advance(self) -> None:
        def not_at_front(records: Records) -> bool:
            self._paged |= len(records) >= PAGE_TICKETS
            self._locate(records.values())
            return self._removed or len(self._ahead) >= FRONT

        while not self._removed:
            if len(self._ahead) >= FRONT:
                await follow(self._kv, lambda records: not records, key=self._ahead[-FRONT])
            await follow(self._kv, not_at_front, prefix=self._prefix)

    async def _leave(self) -> None:
        self._watching.cancel()
        async with self._own_lease:
            if self._shared is None and self._lease is not None:
                self._joining.cancel()  # revoking the lease settles a write in flight
            await first(self._joining)
            if self.token and self._shared is not None:
                await while_leased(self._shared, self._delete())
            elif self.token:
                with suppress(KVError):  # revoking the lease deletes it too, but takes several writes
                    self.was_missing = not await self._kv.delete(self.key)
            await stop(self._watching)

    async def _delete(self) -> None:
        may_be_deleted = False
        while True:
            try:
                self.was_missing = not (await self._kv.delete(self.key) or may_be_deleted)
                return
            except KVError as error:
                may_be_deleted |= not error.definite
            await asyncio.sleep(RETRY_SECONDS)
