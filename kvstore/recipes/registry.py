"""Service discovery. An instance is the key NAME/INSTANCE, under a lease.

Invariant: an instance deregisters only by ending its lease, so it never removes a successor with the same name.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import AsyncExitStack

from kvstore.client import Client, Event, Invalid, Item, KVError, Lease, SyncClient
from kvstore.recipes.arguments import checked_name, encoded
from kvstore.recipes.bridge import Recipe, Resource, bridged
from kvstore.recipes.local_copy import follow
from kvstore.recipes.tasks import first, spawn, stop, while_leased
from kvstore.recipes.view import ComputedView, View

RETRY_SECONDS = 0.1
RETRY_SECONDS_MAX = 5.0

log = logging.getLogger(__name__)


class Registry[C: Client | SyncClient](Recipe[C]):
    """The instances of one service. An instance that stops renewing its lease is removed after `ttl` seconds."""

    def __init__(self, kv: C, name: bytes | str, ttl: float = 10) -> None:
        super().__init__(kv)
        self._prefix = checked_name(name) + b"/"
        self._ttl = ttl

    def register(self, instance: str, value: bytes | str = b"") -> Registration[C]:
        """Return a context manager that keeps the instance registered. `value` is typically its address."""
        name = checked_name(instance)
        if b"/" in name:
            raise Invalid("an instance name cannot contain '/'")
        return Registration(self._kv, self._prefix + name, encoded(value), self._ttl)

    @bridged
    async def instances(self, kv: Client) -> dict[str, bytes]:
        """Return each instance's value, ordered by name."""
        return self._instances_of([item async for item in kv.scan(prefix=self._prefix)])

    def observe(self) -> View[C, dict[str, bytes]]:
        """Return a live view of the instances."""
        return ComputedView(self._kv, self._prefix, self._instances_of)

    def _instances_of(self, records: Iterable[Item | Event]) -> dict[str, bytes]:
        pairs = sorted((one.key.removeprefix(self._prefix), one.value or b"") for one in records)
        return {name.decode(errors="backslashreplace"): value for name, value in pairs if b"/" not in name}


class Registration[C: Client | SyncClient](Resource[C]):
    """Registers on entry, and again whenever the lease is lost or the key is deleted."""

    def __init__(self, kv: C, key: bytes, value: bytes, ttl: float) -> None:
        super().__init__(kv)
        self.key = key
        self._value = value
        self._ttl = ttl
        self._lease: Lease | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def registered(self) -> bool:
        """False outside the block, and between a loss and the next registration."""
        lease = self._lease
        return lease is not None and not lease.lost

    async def _open(self, kv: Client) -> None:
        if self._task is not None and not self._task.done():
            raise RuntimeError("the registration is already open")
        ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = spawn(self._maintain(kv, ready))
        try:
            await first(ready, self._task)
            if self._task.done():
                self._task.result()
        except BaseException:
            await self._close(kv)
            raise

    async def _close(self, kv: Client) -> None:
        if self._task is not None:
            await stop(self._task)

    async def _maintain(self, kv: Client, ready: asyncio.Future[None]) -> None:
        """A lost lease is revoked only once the key has a new one. The store may have kept it through an outage."""
        task, delay = asyncio.current_task(), RETRY_SECONDS
        assert task is not None
        async with AsyncExitStack() as previous:
            while True:
                try:
                    async with AsyncExitStack() as current:
                        lease = await current.enter_async_context(kv.lease(self._ttl))
                        await kv.put(self.key, self._value, lease=lease)
                        await previous.aclose()
                        if not ready.done():
                            ready.set_result(None)
                        await self._hold(kv, lease)
                        previous.push_async_exit(current.pop_all())
                    delay = RETRY_SECONDS
                except KVError as error:
                    if not ready.done() or task.cancelling():  # a failed revocation must not undo the cancellation
                        raise
                    delay = min(2 * delay, RETRY_SECONDS_MAX)
                    log.warning("cannot register %r, retrying in %.1f s: %s", self.key, delay, error)
                await asyncio.sleep(delay)

    async def _hold(self, kv: Client, lease: Lease) -> None:
        self._lease = lease
        try:
            await while_leased(lease, follow(kv, lambda records: not records, key=self.key))
        finally:
            self._lease = None
