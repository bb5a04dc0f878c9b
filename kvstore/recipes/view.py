"""A value that is computed from the keys of a prefix and kept current in the background."""

import asyncio
import copy
import itertools
import math
from abc import abstractmethod
from collections.abc import Callable, Iterable
from typing import Self

from kvstore.client import Client, Event, Forbidden, KVError, SyncClient
from kvstore.recipes.arguments import checked_timeout
from kvstore.recipes.bridge import Resource, bridged
from kvstore.recipes.local_copy import Records, follow
from kvstore.recipes.retrier import retry_seconds
from kvstore.recipes.tasks import spawn, stop


class View[C: Client | SyncClient, T](Resource[C]):
    """Enter it, then read `current` or iterate.

    Iteration yields the current value and then each new one. A slow reader skips to the latest.
    """

    def __init__(self, kv: C) -> None:
        super().__init__(kv)
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._version = self._yielded = 0
        self._refusal: KVError | None = None  # while the store refuses the watch

    @property
    def current(self) -> T:
        """The last known value, without a request. Raises the KVError that has ended or interrupted the watch."""
        if (refusal := self._refusal) is not None and self._running():
            raise copy.copy(refusal)
        if not self._running() or not self._version:
            raise RuntimeError("the view is closed")
        return self._latest()

    @bridged
    async def wait_for(self, kv: Client, condition: Callable[[T], object], timeout: float | None = None) -> T:
        """Return the value once it satisfies `condition`, which must not block. Raises TimeoutError."""
        async with asyncio.timeout(checked_timeout(timeout)):
            while (self._refusal and self._running()) or not condition(self.current):
                await self._changed.wait()
        return self._latest()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self._blocking().run(self._next)
        except StopAsyncIteration:
            raise StopIteration from None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        return await self._next(self._asynchronous())

    async def _next(self, kv: Client) -> T:
        while self._running():
            if self._yielded != self._version and not self._refusal:
                self._yielded = self._version
                return self._latest()
            await self._changed.wait()
        raise StopAsyncIteration

    def _running(self) -> bool:
        if self._task is None:
            raise RuntimeError("the view is not open: use it in a `with` or `async with` block")
        if self._task.done() and not self._task.cancelled():
            self._task.result()
        return not self._task.done()

    async def _open(self, kv: Client) -> None:
        if self._task is not None:
            raise RuntimeError("a view can be opened only once")
        self._task = spawn(self._keep_following(kv))
        self._task.add_done_callback(lambda _: self._notify())
        try:
            await self._changed.wait()
            self._running()
        except BaseException:
            await self._close(kv)
            raise

    async def _close(self, kv: Client) -> None:
        if self._task is not None:
            await stop(self._task)

    async def _keep_following(self, kv: Client) -> None:
        """An operator can resume a keyspace or restore a grant, so a refusal ends only a view that is opening."""
        for failures in itertools.count(1):
            try:
                await self._follow(kv, math.inf if self._version else None)
            except Forbidden as refusal:
                if not self._version:
                    raise
                self._refusal = refusal
            await asyncio.sleep(retry_seconds(kv, failures))

    @abstractmethod
    async def _follow(self, kv: Client, timeout: float | None) -> None:
        """Keep the value current, and call `_report` whenever it is. `timeout` is for opening the watch."""

    @abstractmethod
    def _latest(self) -> T:
        """Any thread may call this."""

    def _report(self, *, changed: bool) -> None:
        self._version += changed
        self._refusal = None
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


class ComputedView[C: Client | SyncClient, T](View[C, T]):
    """Computes its value from all the records after each change, so they must be few."""

    _value: T

    def __init__(self, kv: C, prefix: bytes, compute: Callable[[Iterable[Event]], T]) -> None:
        super().__init__(kv)
        self._prefix = prefix
        self._compute = compute

    async def _follow(self, kv: Client, timeout: float | None) -> None:
        await follow(kv, self._update, prefix=self._prefix, timeout=timeout)

    def _latest(self) -> T:
        return self._value

    def _update(self, records: Records) -> bool:
        value = self._compute(records.values())
        if changed := not self._version or value != self._value:
            self._value = value
        self._report(changed=changed)
        return False
