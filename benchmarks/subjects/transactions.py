"""Commit latency, contended transactions, lock handovers beside etcd, and leases during a failover."""

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial

from benchmarks import clusters, etcd
from benchmarks.grpc_client import Connection
from benchmarks.load import VALUE, closed_loop, milliseconds
from benchmarks.report import BESIDE_ETCD, Table, middle
from benchmarks.run import Run
from kvstore.client import Client, Compare, Lease, Put, Transaction
from kvstore.recipes import Lock
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

ACCOUNTS = [f"{side}/account/{number}" for side in "az" for number in range(5)]
CONTENDERS = 8
LOCK_LEASE_SECONDS = 3_600  # outlasts the run, so neither store renews
GRANTS_MAX = 500  # concurrent

Contender = Callable[[], AbstractAsyncContextManager[object]]


async def measure(run: Run) -> list[Table]:
    locks, table = Table(BESIDE_ETCD), Table(["Measurement", "kvstore"])
    async with clusters.both_stores(run) as (cluster, other):
        await clusters.split(cluster, [b"m"])
        await clusters.place_leaders(cluster, ["n1", "n2"])
        async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
            await _commits(kv, table, run.size(300, 10))
            await _transfers(kv, table, run.size(64, 4), run.seconds(writes=True))
        locks.add_beside_etcd(f"Lock handovers/s, {CONTENDERS} contenders", await _locks(run, cluster, other))
        count, ttl = run.size(10_000, 50), run.size(10, 3)
        table.add(f"Leases of {ttl} s lost in a failover, of {count:,}", await _lost_leases(cluster, count, ttl))
    return [table, locks]


async def _commits(kv: Client, table: Table, samples: int) -> None:
    async def commit(*keys: bytes, results: bool = True) -> None:
        conditions = [Compare(key, "lease", "==", 0) for key in keys]
        done = await kv.txn(conditions, [Put(0, key, VALUE) for key in keys], results=results)
        if done.failed is not None:
            raise RuntimeError("an uncontended transaction failed its condition")

    times: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(samples):
        times["Put"].append(await milliseconds(kv.put(b"a", VALUE)))
        times["One-shard commit"].append(await milliseconds(commit(b"b", b"c")))
        for name, results in ("Two-shard commit", True), ("Two-shard commit with `results=False`", False):
            times[name].append(await milliseconds(commit(b"d", b"z", results=results)))
            for key in b"z", b"d":  # keeps the cleanup of the two-shard commit out of the next request's time
                await kv.get(key)
            await kv.put(b"e", VALUE)
    for name, taken in times.items():
        table.add(f"{name}, p50, ms", middle(taken))


async def _transfers(kv: Client, table: Table, callers: int, seconds: float) -> None:
    async def transfer(accounts: list[str], txn: Transaction) -> None:
        for account, balance, amount in zip(accounts, await txn.get_many(accounts), (-1, 1), strict=True):
            txn.put(account, str(int(balance or 0) + amount))

    rng = random.Random(1)
    sample = await closed_loop([lambda: kv.transact(partial(transfer, rng.sample(ACCOUNTS, 2)))] * callers, seconds)
    if total := sum([int(await kv.get(account) or 0) for account in ACCOUNTS]):
        raise RuntimeError(f"the transfers changed the total by {total}")
    table.add(f"Transfers/s, {callers} callers, {len(ACCOUNTS)} accounts in two shards", sample.rate)
    table.add("Transfer, p99, ms", sample.p99)


@asynccontextmanager
async def _etcd_lock(connection: Connection, lease: int) -> AsyncIterator[None]:
    """LockRequest is encoded by hand. UnlockRequest has the same encoding as a RangeRequest of one key."""
    response = await connection.call("/v3lockpb.Lock/Lock", b"\x0a\x04lock\x10" + bytes([lease]))
    key = b"lock/%x" % lease
    if not response.endswith(key):
        raise RuntimeError(f"unexpected lock response: {response!r}")
    yield
    await connection.call("/v3lockpb.Lock/Unlock", pb.RangeRequest(key=key).SerializeToString())


async def _locks(run: Run, cluster: ProcessCluster, other: etcd.Etcd | None) -> dict[str, list[float]]:
    async with AsyncExitStack() as stack:
        stores: dict[str, list[Contender]] = {"kvstore": []}
        for _ in range(CONTENDERS):
            kv = await stack.enter_async_context(cluster.client(timeout=clusters.TIMEOUT_SECONDS))
            lease = await stack.enter_async_context(kv.lease(LOCK_LEASE_SECONDS))
            stores["kvstore"].append(partial(Lock, kv, "lock", lease=lease))
        if other:
            pool = await stack.enter_async_context(etcd.connections(await etcd.leader_of(other.addresses), CONTENDERS))
            for number, connection in enumerate(pool, 1):
                request = pb.LeaseGrantRequest(ID=number, TTL=LOCK_LEASE_SECONDS)
                await connection.call("/etcdserverpb.Lease/LeaseGrant", request.SerializeToString())
                stores.setdefault("etcd", []).append(partial(_etcd_lock, connection, number))
        seconds = run.seconds(writes=True)
        return await run.alternate({name: partial(handovers, locks, seconds) for name, locks in stores.items()})


async def handovers(contenders: Sequence[Contender], seconds: float) -> float:
    """Changes of holder per second. Fails if two contenders hold the lock together."""
    began, changes = time.monotonic(), -1
    holder: Contender | None = None

    async def contend(lock: Contender) -> None:
        nonlocal holder, changes
        while time.monotonic() < began + seconds:
            async with lock():
                changes += holder is not lock
                holder = lock
                await asyncio.sleep(0)
                if holder is not lock:
                    raise RuntimeError("two contenders held the lock together")

    async with asyncio.TaskGroup() as group:
        for lock in contenders:
            group.create_task(contend(lock))
    return changes / (time.monotonic() - began)


async def _lost_leases(cluster: ProcessCluster, count: int, ttl: float) -> int:
    """A client reports a loss before the store can expire the lease."""
    await clusters.place_leaders(cluster, ["n1"])
    async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        leases: list[Lease] = []
        while left := count - len(leases):
            leases += await asyncio.gather(*(kv.lease(ttl).open() for _ in range(min(left, GRANTS_MAX))))
        await asyncio.sleep(ttl / 3)  # until renewals have begun
        await cluster.kill("n1")
        await asyncio.sleep(1.2 * ttl)
        return sum(lease.lost for lease in leases)
