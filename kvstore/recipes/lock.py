"""A fair lock with fencing tokens.

Invariant: `key` and `token` come only from a ticket that was granted, since a waiter's key would pass a fence too.
Invariant: a block ends normally only if its lease was valid at the end, and the release did not find the key missing.
           The key is written once, so it cannot have been missing in between.
Invariant: a task or thread that was refused because the object is in use releases nothing, even in a `finally`.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ClassVar
from weakref import WeakSet

from kvstore.client import Client, Lease, SyncClient, SyncLease, TooLarge
from kvstore.recipes.arguments import checked_name, checked_timeout, encoded
from kvstore.recipes.bridge import Resource, bridged, bridged_open, check_may_write
from kvstore.recipes.ticket import LockLost, Ticket

VALUE_BYTES_MAX = 1024  # waiters read each other's values

_THREAD: ContextVar[threading.Thread | None] = ContextVar("the calling thread of a SyncClient", default=None)


def _caller() -> object:
    return _THREAD.get() or asyncio.current_task()


class Contender[C: Client | SyncClient](Resource[C]):
    """What Lock and Election share. One object serves one task or thread at a time, and can be reused."""

    _GROUP: ClassVar[bytes]  # ends a key group, unless the name already has one

    def __init__(
        self,
        kv: C,
        name: bytes | str,
        ttl: float = 10,
        *,
        value: bytes | str = b"",
        lease: Lease | SyncLease | None = None,
        timeout: float | None = None,
    ) -> None:
        """All keys start with `name`. `value` describes this contender, and `timeout` is the default limit of a wait.

        Each acquisition has its own lease of `ttl` seconds, unless `lease` is an open lease of the same client.
        """
        super().__init__(kv)
        if lease is not None and not isinstance(lease, SyncLease if isinstance(kv, SyncClient) else Lease):
            raise TypeError(f"lease must come from this client's lease(), but its type is {type(lease).__name__}")
        self._prefix = checked_name(name) + self._GROUP
        self._value = encoded(value)
        if len(self._value) > VALUE_BYTES_MAX:
            raise TooLarge(f"the value has more than {VALUE_BYTES_MAX} bytes")
        self._ttl = ttl
        self._lease = lease.aio if isinstance(lease, SyncLease) else lease
        self._timeout = checked_timeout(timeout)
        self._ticket: Ticket | None = None  # waiting or holding
        self._granted: Ticket | None = None  # kept after a release, so that late fenced writes raise FenceLost
        self._process = 0  # that acquired it
        self._user: object = None  # the task or thread that the ticket is for
        self._refused = WeakSet[object]()  # others, since their last attempt

    def _run(self, work: Callable[[Client], Coroutine[Any, Any, Any]], *, opens: bool = False) -> Any:
        if not isinstance(self._kv, SyncClient):
            return super()._run(work, opens=opens)
        token = _THREAD.set(threading.current_thread())  # the work gets a copy of this context
        try:
            return super()._run(work, opens=opens)
        finally:
            _THREAD.reset(token)

    @property
    def key(self) -> bytes:
        """The holder's key. `fence=` checks that it still exists."""
        return self._last_granted().key

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""
        return self._last_granted().token

    @property
    def lost(self) -> bool:
        """Whether the last acquisition has ended, by loss or release. True before the first one."""
        return self._granted is None or self._granted.lost

    @property
    def remaining(self) -> float:
        """Seconds until `lost` turns true unless the lease is renewed; 0 once it has."""
        return 0.0 if self._granted is None else self._granted.remaining

    @bridged
    async def wait_lost(self, kv: Client, timeout: float | None = None) -> bool:
        """Wait until `lost` is true or `timeout` seconds have passed, and return `lost`."""
        ticket = self._last_granted()
        await ticket.wait_lost(checked_timeout(timeout))
        return ticket.lost

    def __exit__(self, kind: object = None, *_: object) -> None:
        with self._verified(kind):
            super().__exit__()

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        with self._verified(kind):
            await super().__aexit__()

    @contextmanager
    def _verified(self, raised: object) -> Iterator[None]:
        """Surrounds the release at the end of a block. A forked child never held the lock."""
        ticket = self._granted
        if raised is not None or ticket is None or ticket.is_leaving or self._process != os.getpid():
            yield
            return
        was_lost = ticket.lost
        yield
        if was_lost or ticket.was_missing:
            message = "the lock was lost before the end of its block: its lease ended, or its key was deleted"
            raise LockLost(message, definite=False)

    def _last_granted(self) -> Ticket:
        if self._granted is None:
            raise RuntimeError(f"this {type(self).__name__} has not been acquired")
        return self._granted

    async def _open(self, kv: Client, timeout: float | None = None) -> None:
        timeout = self._timeout if timeout is None else checked_timeout(timeout)
        caller = _caller()
        if self._ticket is not None:
            if caller is not self._user:
                self._refused.add(caller)
            raise RuntimeError(f"this {type(self).__name__} is in use: create one for each task or thread")
        check_may_write(kv)
        self._refused.discard(caller)
        self._user = caller
        ticket = self._ticket = Ticket(kv, self._prefix, self._value, self._ttl, self._lease)
        try:
            await ticket.wait_granted(timeout)
        except BaseException:
            await self._leave(ticket)
            raise
        self._granted, self._process = ticket, os.getpid()

    async def _close(self, kv: Client) -> None:
        if self._ticket is not None and _caller() not in self._refused:
            check_may_write(kv)
            await self._leave(self._ticket)

    async def _leave(self, ticket: Ticket) -> None:
        try:
            await ticket.leave()
        finally:
            if self._ticket is ticket:
                self._ticket = self._user = None


class Lock[C: Client | SyncClient](Contender[C]):
    """A lock that waiters acquire in order of arrival. It is not reentrant.

    A holder can lose it at any time, so pass it as `fence=` to the writes that it protects. Leaving the block then
    raises LockLost, unless the block has called `release` or raises itself.
    """

    _GROUP = b"/{lock}/"

    @bridged_open
    async def acquire(self, kv: Client, timeout: float | None = None) -> int:
        """Wait for the lock and return the token. `timeout=0` tries once. Raises LockTimeout or LockLost."""
        await self._open(kv, timeout)
        return self.token

    @bridged
    async def release(self, kv: Client) -> None:
        """Release the lock, or stop waiting for it. Does nothing if it was already released."""
        await self._close(kv)
