"""One interface to the puts and watches of kvstore and etcd. Both are sent to the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from typing import Any, NamedTuple, Protocol

from benchmarks.compare.etcd import Etcd
from benchmarks.compare.workloads import VALUES, key_of, values
from benchmarks.watch.etcd_client import CREATE_BATCH, Connection, Watcher, Writer
from kvstore.client import Client
from kvstore.client.keys import prefix_range
from kvstore.testing.process_cluster import ProcessCluster

TIMEOUT_SECONDS = 30.0

Put = Callable[[bytes], Awaitable[object]]
OnEvents = Callable[[int], None]


class Target(NamedTuple):
    key: bytes
    is_prefix: bool


class Store(Protocol):
    def pids(self) -> list[int]: ...

    def writer(self) -> AbstractAsyncContextManager[Put]:
        """Open a connection for puts."""

    def watches(self, targets: Sequence[Target], on_events: OnEvents) -> AbstractAsyncContextManager[None]:
        """Open a connection with one watch per target. All are active once it is entered."""


@asynccontextmanager
async def background(work: Iterable[Coroutine[Any, Any, None]]) -> AsyncIterator[None]:
    """Run tasks until the block ends. A failed task fails the block."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(one) for one in work]
        yield
        for task in tasks:
            task.cancel()


class KvStore:
    def __init__(self, cluster: ProcessCluster) -> None:
        self.cluster = cluster

    def pids(self) -> list[int]:
        return [node.pid for node in self.cluster.nodes.values()]

    async def client(self) -> Client:
        return Client(self.cluster[await self.cluster.leader()].address, timeout=TIMEOUT_SECONDS)

    @asynccontextmanager
    async def writer(self) -> AsyncIterator[Put]:
        content = values()
        async with await self.client() as client:
            await client.get(key_of(0))  # connect before the measurement
            yield lambda key: client.put(key, content[key[-1] % VALUES])

    @asynccontextmanager
    async def watches(self, targets: Sequence[Target], on_events: OnEvents) -> AsyncIterator[None]:
        opening, active = asyncio.Semaphore(CREATE_BATCH), asyncio.Semaphore(0)

        async def watch(client: Client, target: Target) -> None:
            await opening.acquire()
            async with client.watch(prefix=target.key) if target.is_prefix else client.watch(target.key) as events:
                opening.release()
                active.release()
                async for _ in events:
                    on_events(1)

        async with await self.client() as client, background(watch(client, target) for target in targets):
            for _ in targets:
                await active.acquire()
            yield


class EtcdStore:
    def __init__(self, cluster: Etcd) -> None:
        self._cluster = cluster

    def pids(self) -> list[int]:
        return self._cluster.pids()

    @asynccontextmanager
    async def writer(self) -> AsyncIterator[Put]:
        with closing(await Connection.open(await self._cluster.leader_address())) as connection:
            writer = Writer(connection)
            await writer.open()
            async with background([writer.run()]):
                yield writer.put

    @asynccontextmanager
    async def watches(self, targets: Sequence[Target], on_events: OnEvents) -> AsyncIterator[None]:
        with closing(await Connection.open(await self._cluster.leader_address())) as connection:
            watcher = Watcher(connection, on_events)
            await watcher.open([prefix_range(key) if is_prefix else (key, b"") for key, is_prefix in targets])
            async with background([watcher.run()]):
                yield
