"""Watch latency, fan-out and memory beside etcd, and the expiry of many keys at once.

Invariant: a sample fails unless exactly the expected number of events arrives.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial

from benchmarks import clusters, etcd
from benchmarks.grpc_client import connect
from benchmarks.load import VALUE, key_of, percentile
from benchmarks.processes import memory_mib
from benchmarks.report import BESIDE_ETCD, Table
from benchmarks.run import Run
from kvstore.client import Client
from kvstore.client.keys import prefix_range
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

CONNECTIONS = 10
OPENING_MAX = 100  # unconfirmed watches on a connection
ALL_KEYS = b"key:"
EVENT_MARK = b"\x0a\x10key:0000"  # the start of an encoded key: once in each event of etcd


class Arrivals:
    """Counts events, or confirmations of watches."""

    def __init__(self) -> None:
        self._count = self._expected = 0
        self._changed = asyncio.Event()

    def add(self, count: int) -> None:
        self._count += count
        if self._count >= self._expected:
            self._changed.set()

    async def wait(self, count: int) -> None:
        """Wait for `count` more than the previous call did."""
        self._expected += count
        if self._count < self._expected:
            self._changed.clear()
            async with asyncio.timeout(clusters.TIMEOUT_SECONDS):
                await self._changed.wait()
        if self._count != self._expected:
            raise RuntimeError(f"expected {self._expected:,} events, received {self._count:,}")


@dataclass(frozen=True)
class Store:
    pids: list[int]
    put: Callable[[bytes], Awaitable[object]]
    watch: Callable[[Sequence[bytes], Arrivals], AbstractAsyncContextManager[None]]  # prefixes, on one connection

    @asynccontextmanager
    async def watching(self, prefixes: Sequence[bytes]) -> AsyncIterator[Arrivals]:
        arrivals = Arrivals()
        async with AsyncExitStack() as stack:
            for first in range(min(CONNECTIONS, len(prefixes))):
                await stack.enter_async_context(self.watch(prefixes[first::CONNECTIONS], arrivals))
            await asyncio.sleep(0.2)  # etcd confirms a watch before it is synchronized
            yield arrivals


@asynccontextmanager
async def _native_watches(address: str, prefixes: Sequence[bytes], arrivals: Arrivals) -> AsyncIterator[None]:
    opened = Arrivals()

    async def watch(prefix: bytes) -> None:
        async with kv.watch(prefix=prefix) as events:
            opened.add(1)
            async for _ in events:
                arrivals.add(1)

    async with Client(address, timeout=clusters.TIMEOUT_SECONDS) as kv, asyncio.TaskGroup() as group:
        tasks = []
        for first in range(0, len(prefixes), OPENING_MAX):
            batch = prefixes[first : first + OPENING_MAX]
            tasks += [group.create_task(watch(prefix)) for prefix in batch]
            await opened.wait(len(batch))
        yield
        for task in tasks:
            task.cancel()


@asynccontextmanager
async def _etcd_watches(address: str, prefixes: Sequence[bytes], arrivals: Arrivals) -> AsyncIterator[None]:
    """Events are counted, not decoded: decoding them in Python would limit etcd's result."""
    opened = Arrivals()

    def on_message(message: bytes) -> None:
        if events := message.count(EVENT_MARK):
            arrivals.add(events)
        elif pb.WatchResponse.FromString(message).created:
            opened.add(1)

    async with connect(address) as connection:
        stream = connection.open_stream("/etcdserverpb.Watch/Watch", on_message)
        for first in range(0, len(prefixes), OPENING_MAX):
            batch = prefixes[first : first + OPENING_MAX]
            for key, end in map(prefix_range, batch):
                request = pb.WatchRequest(create_request={"key": key, "range_end": end})
                connection.send(stream, request.SerializeToString())
            await opened.wait(len(batch))
        yield


async def measure(run: Run) -> list[Table]:
    table = Table(BESIDE_ETCD)
    idle, watchers = run.size(10_000, 50), run.size(1_000, 20)
    async with clusters.both_stores(run) as (cluster, other), cluster.client() as kv, AsyncExitStack() as stack:
        watch = partial(_native_watches, cluster[await cluster.leader()].address)
        stores = {"kvstore": Store(clusters.pids(cluster), lambda key: kv.put(key, VALUE), watch)}
        if other:
            address = await etcd.leader_of(other.addresses)
            connection = await stack.enter_async_context(connect(address))
            stores["etcd"] = Store(other.pids, partial(etcd.put, connection), partial(_etcd_watches, address))
        # Memory comes first and is measured once, because later watches reuse freed memory.
        memory = {name: [await _memory(store, idle)] for name, store in stores.items()}
        table.add_beside_etcd(f"Server memory for {idle:,} watches, MiB", memory)
        waits = await run.alternate({name: partial(_latency, one, run.size(300, 10)) for name, one in stores.items()})
        for rank in 50, 99:
            figures = {name: [percentile(one, rank) for one in rounds] for name, rounds in waits.items()}
            table.add_beside_etcd(f"Put to event, p{rank}, ms", figures)
        for callers, puts in (1, run.size(100, 5)), (64, run.size(512, 64)):
            sides = {name: partial(_fan_out, store, watchers, callers, puts) for name, store in stores.items()}
            label = f"Events/s, {watchers:,} watchers, {callers} writer{'s' * (callers > 1)}"
            table.add_beside_etcd(label, await run.alternate(sides))
        lateness = await _expiry(cluster, run.keys, run.size(12, 4))
        table.add_beside_etcd(f"{run.keys:,} keys expire together: last event after, s", {"kvstore": [lateness]})
    return [table]


async def _memory(store: Store, watches: int) -> float:
    before = memory_mib(store.pids)
    async with store.watching([key_of(number) + b"/" for number in range(watches)]):
        return memory_mib(store.pids) - before


async def _latency(store: Store, puts: int) -> list[float]:
    async def arrival(began: float) -> float:
        await arrivals.wait(1)
        return (time.perf_counter() - began) * 1_000

    async with store.watching([ALL_KEYS]) as arrivals:
        await store.put(b"warm-up")
        keys = map(key_of, range(puts))
        return [(await asyncio.gather(arrival(time.perf_counter()), store.put(key)))[0] for key in keys]


async def _fan_out(store: Store, watchers: int, callers: int, puts: int) -> float:
    keys = map(key_of, range(puts))

    async def write() -> None:
        for key in keys:
            await store.put(key)

    async with store.watching([ALL_KEYS] * watchers) as arrivals:
        began = time.perf_counter()
        await asyncio.gather(arrivals.wait(puts * watchers), *(write() for _ in range(callers)))
        return puts * watchers / (time.perf_counter() - began)


async def _expiry(cluster: ProcessCluster, count: int, seconds: float) -> float:
    """Seconds from the keys' common deadline to the last deletion event."""
    keys = [b"ttl:%012d" % number for number in range(count)]
    async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        deadline = time.monotonic() + seconds
        for first in range(0, count, 1_000):
            await kv.put_many(dict.fromkeys(keys[first : first + 1_000], VALUE), ttl=deadline - time.monotonic())
        async with kv.watch(prefix=b"ttl:") as events:
            if time.monotonic() >= deadline:
                raise RuntimeError(f"writing the keys took more than their TTL of {seconds} s")
            for _ in keys:
                event = await events.next(clusters.TIMEOUT_SECONDS)
                if event is None or event.type != "delete":
                    raise RuntimeError(f"expected a deletion, received {event}")
            return time.monotonic() - deadline
