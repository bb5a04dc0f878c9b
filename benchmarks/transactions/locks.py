"""Handovers of one contended lock, in kvstore and etcd."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, closing

from benchmarks.compare.etcd import Etcd
from benchmarks.compare.native import installed
from benchmarks.transactions.etcd_lock import EtcdLock
from benchmarks.transactions.run import Run
from benchmarks.watch.etcd_client import Connection
from kvstore.recipes import Lock

LEASE_SECONDS = 3_600  # outlasts a run, so neither store renews

Contender = AbstractAsyncContextManager[object]


async def handovers(run: Run) -> None:
    sizes = run.sizes
    async with run.keyspace(), AsyncExitStack() as stack:
        stores: dict[str, list[Contender]] = {"kvstore": []}
        for _ in range(sizes.contenders):
            kv = await stack.enter_async_context(run.client())
            stores["kvstore"].append(Lock(kv, "lock", lease=await stack.enter_async_context(kv.lease(LEASE_SECONDS))))
        if installed("etcd"):
            address = await (await stack.enter_async_context(Etcd(run.folder))).leader_address()
            for lease in range(1, sizes.contenders + 1):
                lock = EtcdLock(stack.enter_context(closing(await Connection.open(address))), b"lock", lease)
                await lock.grant(LEASE_SECONDS)
                stores.setdefault("etcd", []).append(lock)
        for number in range(sizes.rounds):
            for name in reversed(stores) if number % 2 else stores:
                figure = await rate(stores[name], sizes.lock_seconds)
                run.report.add(name, {f"Lock handovers/s, {sizes.contenders} contenders": figure})


async def rate(contenders: Sequence[Contender], seconds: float) -> float:
    """Changes of holder per second. Fails if two contenders hold the lock together."""
    began, changes = time.monotonic(), -1
    holder: Contender | None = None

    async def contend(lock: Contender) -> None:
        nonlocal holder, changes
        while time.monotonic() < began + seconds:
            async with lock:
                changes += holder is not lock
                holder = lock
                await asyncio.sleep(0)
                if holder is not lock:
                    raise RuntimeError("two contenders held the lock together")

    async with asyncio.TaskGroup() as group:
        for lock in contenders:
            group.create_task(contend(lock))
    return changes / (time.monotonic() - began)
