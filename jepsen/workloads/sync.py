"""Registers through `SyncClient`. Each client has one caller at a time, so its calls take the direct path."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, cast

from jepsen.workloads.recorder import Answer, Op
from jepsen.workloads.register import Register
from kvstore.client import Client, SyncClient

THREADS_MAX = 256  # above any number of clients, so that no call waits for a thread

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]


class RegisterSync(Register):
    name = "register-sync"

    connect_sync: Callable[[], SyncClient]  # set by the runner; it blocks

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._idle: list[SyncClient] = []
        self._opened: list[SyncClient] = []

    def start_threads(self) -> InThread:
        pool = self.exits.enter_context(ThreadPoolExecutor(THREADS_MAX))
        return partial(asyncio.get_running_loop().run_in_executor, pool)

    async def setup(self, client: Client) -> None:
        self._in_thread = self.start_threads()
        self.exits.push_async_callback(self._close)

    async def _close(self) -> None:
        for blocking in self._opened:
            await self._in_thread(blocking.close)

    async def apply(self, client: Client, op: Op) -> Answer:
        if self._idle:
            blocking = self._idle.pop()
        else:
            blocking = await self._in_thread(self.connect_sync)
            self._opened.append(blocking)
        try:
            return await super().apply(cast(Client, _Awaitable(blocking, self._in_thread)), op)
        finally:
            self._idle.append(blocking)


class _Awaitable:
    """Runs each method of a blocking client on a thread."""

    def __init__(self, client: SyncClient, in_thread: InThread) -> None:
        self._client = client
        self._in_thread = in_thread

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self._client, name)
        return lambda *arguments, **options: self._in_thread(partial(method, *arguments, **options))
