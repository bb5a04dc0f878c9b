"""The objects that `lease()` returns.

Invariant: only the process that opened a lease renews or revokes it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from kvstore.base.errors import KVError, Timeout, Unavailable
from kvstore.client import lease_calls
from kvstore.client.blocking.loop_thread import LoopThread
from kvstore.client.features.renewer import Holding, Renewer
from kvstore.client.forks import process_key
from kvstore.client.nesting import check_may_write
from kvstore.client.quantities import ttl_ms

GRANTS_MAX = 3


class Lease:
    """A lease that is renewed in the background, from `Client.lease`. Enter it with `async with`.

    `id` and `ttl` describe it. `lost` turns and stays true before the store can expire the lease, and also when it
    is revoked or the client closes. Leaving the block revokes the lease; if the store is unavailable, the client
    keeps trying in the background.
    """

    def __init__(self, client: object, renewer: Renewer, ttl: float, timeout: float | None) -> None:
        self._client = client  # a client closes when it is garbage collected
        self._renewer = renewer
        self._submitter = renewer.submitter
        self._ttl_ms = ttl_ms(ttl)
        self._timeout = timeout
        self._holding: Holding | None = None
        self._opened = self._revoked = False

    @property
    def id(self) -> int:
        return self._held().id

    @property
    def ttl(self) -> float:
        return self._ttl_ms / 1000

    @property
    def lost(self) -> bool:
        return self._held().lost

    @property
    def remaining(self) -> float:
        """Seconds until `lost` turns true unless a renewal succeeds; 0 once it has."""
        return self._held().remaining

    async def open(self) -> Self:
        """Grant the lease and start renewing it, as `async with` does."""
        if self._opened:
            raise RuntimeError("a lease can be opened only once: call lease() again")
        check_may_write(self._submitter.dispatcher)
        self._opened = True
        submitter = self._submitter
        deadline, clock = submitter.deadline(self._timeout), submitter.runtime.boot_time
        for _ in range(GRANTS_MAX):
            sent = clock()
            lease = await lease_calls.grant(submitter, self._ttl_ms, deadline - submitter.loop.time())
            # A grant that waited for an election may leave no time to renew. It has no keys, and simply expires.
            if clock() - sent < self.ttl * 2 / 3:
                self._holding = Holding(lease, self.ttl, sent, clock)
                self._renewer.add(self._holding)
                return self
        raise Unavailable(f"the store responds too slowly to keep a lease of {self.ttl:g} s alive: use a longer TTL")

    def count_renewals(self, age: Callable[[], float]) -> None:
        """Let renewals by another process postpone `lost`.

        `age` returns the seconds since that process sent its last successful renewal. Any thread may call it.
        """
        self._held().age_elsewhere = age

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until the lease is lost, or for `timeout` seconds, and return `lost`."""
        if not self.lost:
            self._submitter.runtime.checked()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._held().ended.wait()
        return self.lost

    async def revoke(self, *, timeout: float | None = None) -> None:
        """End the lease, and wait until its keys are deleted. Renewal stops even if this raises.

        Does nothing in a forked child, or once the client is closed.
        """
        if self._revocable():
            check_may_write(self._submitter.runtime.checked())
            self._renewer.drop(self.id)
            try:
                await lease_calls.revoke(self._submitter, self.id, self._timeout if timeout is None else timeout)
            except Timeout, Unavailable:
                lease_calls.revoke_later(self._submitter, self.id)
                raise
            self._revoked = True

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        with suppress(KVError):
            await self.revoke()

    def _held(self) -> Holding:
        if self._holding is None:
            raise RuntimeError("the lease is not open: use it in a `with` or `async with` block")
        return self._holding

    def _revocable(self) -> bool:
        return self._held().process == process_key() and not self._revoked and not self._submitter.dispatcher.closed

    def _abandon(self) -> None:
        """Stop renewing, from any thread."""

        def drop() -> None:
            if self._holding is not None:
                self._renewer.drop(self._holding.id)

        self._submitter.runtime.post(drop)


class SyncLease:
    """A blocking `Lease`, from `SyncClient.lease`, for any thread. `aio` is the `Lease` to use in `SyncClient.run`."""

    def __init__(self, client: object, lease: Lease, thread: LoopThread) -> None:
        self.aio = lease
        self._client = client  # a client closes when it is garbage collected
        self._thread = thread

    @property
    def id(self) -> int:
        return self.aio.id

    @property
    def ttl(self) -> float:
        return self.aio.ttl

    @property
    def lost(self) -> bool:
        return self.aio.lost

    @property
    def remaining(self) -> float:
        return self.aio.remaining

    def open(self) -> Self:
        try:
            self._thread.call(self.aio.open())
        except RuntimeError:
            raise  # it may be open already
        except BaseException:
            self.aio._abandon()  # an interrupt may have come too late to cancel the grant
            raise
        return self

    def wait_lost(self, timeout: float | None = None) -> bool:
        try:
            return self.lost or self._thread.call(self.aio.wait_lost(timeout))
        except KVError, RuntimeError:
            if self.lost:  # the client was closed meanwhile
                return True
            raise

    def revoke(self, *, timeout: float | None = None) -> None:
        if self.aio._revocable():
            check_may_write(self.aio._submitter.dispatcher)
            self.aio._abandon()  # even if the call is interrupted before it starts
            self._thread.call(self.aio.revoke(timeout=timeout))

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        with suppress(KVError, RuntimeError):  # the client or the interpreter may be shutting down
            self.revoke()
