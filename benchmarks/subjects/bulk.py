"""What bulk writes cost: the delay of other callers' gets, their own rate, and the bytes that reach the disk."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial

from benchmarks import clusters, etcd, releases
from benchmarks.grpc_client import connect
from benchmarks.load import VALUE, closed_loop, key_of, native_call
from benchmarks.processes import SecondProcess, written_bytes
from benchmarks.report import BESIDE_ETCD, Table, middle, ratio
from benchmarks.run import ROOT, Run
from benchmarks.subjects.bystanders import LONE_KEY, beside
from kvstore import __version__
from kvstore.client import Client, Put
from kvstore.server.api.etcd import messages as pb
from kvstore.testing.process_cluster import ProcessCluster

CALLERS, BATCH_PUTS, TXN_PUTS = 16, 1_000, 128
LARGE_BYTES, LARGE_KEYS = 4_000, 5_000
SETTLE_SECONDS = 0.5  # for followers, and for etcd's periodic commit


async def measure(run: Run) -> list[Table]:
    with SecondProcess() as second:
        await second.call(asyncio.sleep, 0)  # starts the process
        return [await _batches(run, second), await _beside_etcd(run, second)]


async def _batches(run: Run, second: SecondProcess) -> Table:
    async def sample(cluster: ProcessCluster) -> list[float]:
        async with cluster.client() as same, cluster.client(keyspace="other") as other:
            for kv in same, other:
                await kv.put(LONE_KEY, VALUE)
            gets = [native_call(kv, "get", itertools.repeat(LONE_KEY)) for kv in (same, other)]
            figures = await beside(second.call(_send_batches, cluster.endpoints, run.seconds(writes=True)), gets)
        await clusters.flush(cluster)  # instead of during the other cluster's round
        return figures

    async with AsyncExitStack() as stack:
        sides = {}
        previous = await clusters.checkout(run, releases.COMMITS[releases.PREVIOUS])
        for name, checkout in {"ours": ROOT, "theirs": previous}.items():
            cluster = await stack.enter_async_context(clusters.kvstore(run, checkout=checkout))
            await cluster.ask("n1", "PUT", "/v1/keyspaces/other", {})
            await clusters.place_leaders(cluster, ["n1"])  # callers meet only if they share an event loop
            sides[name] = partial(sample, cluster)
        ours, theirs = (list(zip(*rounds, strict=True)) for rounds in (await run.alternate(sides)).values())
    table = Table([f"{CALLERS} callers with batches of {BATCH_PUTS:,} puts", __version__, releases.PREVIOUS, "Ratio"])
    labels = "Get p99, same keyspace, ms", "Get p99, other keyspace, ms", "Puts/s"
    for label, new, old in zip(labels, ours, theirs, strict=True):
        table.add(label, middle(new), middle(old), ratio(new, old))
    return table


async def _beside_etcd(run: Run, second: SecondProcess) -> Table:
    table, seconds = Table(BESIDE_ETCD), run.seconds(writes=True)

    async def transactions(addresses: list[str]) -> list[float]:
        async with connect(leader := await etcd.leader_of(addresses)) as connection:
            await etcd.put(connection, LONE_KEY)
            return await beside(second.call(_send_txns, leader, seconds), [partial(etcd.get, connection, LONE_KEY)])

    async with clusters.both_stores(run, etcd=["etcd"]) as (cluster, other):
        stores = {"kvstore": [cluster.etcd_address(name) for name in cluster.nodes]}
        if other:
            stores["etcd"] = other.addresses

        async def sample(name: str) -> list[float]:
            load = transactions(stores[name])
            return await (clusters.with_flush(cluster, seconds, load) if name == "kvstore" else load)

        samples = await run.alternate({name: partial(sample, name) for name in stores})
        for at, label in (1, f"Txns/s, {CALLERS} callers with {TXN_PUTS} puts each"), (0, "Get p99 beside them, ms"):
            table.add_beside_etcd(label, {name: [one[at] for one in rounds] for name, rounds in samples.items()})
        flush, keys = partial(clusters.flush, cluster), run.size(LARGE_KEYS, 100)
        written = {"kvstore": [await _amplification(stores["kvstore"], clusters.pids(cluster), keys, flush)]}
        if other:
            written["etcd"] = [await _amplification(other.addresses, other.pids, keys, partial(asyncio.sleep, 0))]
        table.add_beside_etcd("Bytes that a node writes per byte of 4 kB overwrites", written)
    return table


async def _amplification(
    addresses: list[str], pids: Sequence[int], keys: int, flush: Callable[[], Awaitable[None]]
) -> float:
    """Each pass writes every key once and is flushed, so that no version is spared the disk. The first only inserts."""
    rng = random.Random(3)
    async with etcd.connections(await etcd.leader_of(addresses), 2) as pool:

        async def write_all() -> int:
            numbers = iter(random.Random(0).sample(range(keys), keys))

            async def caller(at: int) -> None:
                for number in numbers:
                    await etcd.put(pool[at % len(pool)], b"large/" + key_of(number), rng.randbytes(LARGE_BYTES))

            await asyncio.gather(*map(caller, range(len(pool) * etcd.CALLERS_PER_CONNECTION)))
            await asyncio.sleep(SETTLE_SECONDS)
            await flush()
            return written_bytes(pids)

        first, *later = [await write_all() for _ in range(4)]
    return (later[-1] - first) / (len(later) * len(pids) * keys * (LARGE_BYTES + len(b"large/" + key_of(0))))


async def _send_batches(endpoints: list[str], seconds: float) -> float:
    puts = [Put(0, b"batch/%06d" % number, VALUE) for number in range(BATCH_PUTS)]
    async with Client(endpoints, timeout=clusters.TIMEOUT_SECONDS) as kv:
        return (await closed_loop([lambda: kv.batch(puts)] * CALLERS, seconds)).rate * BATCH_PUTS


async def _send_txns(address: str, seconds: float) -> float:
    def request(first: int) -> bytes:
        puts = [{"request_put": {"key": key_of(first + at), "value": VALUE}} for at in range(TXN_PUTS)]
        return bytes(pb.TxnRequest(success=puts).SerializeToString())

    async with etcd.connections(address, CALLERS) as pool:
        calls = [partial(one.call, etcd.TXN, request(at * TXN_PUTS)) for at, one in enumerate(pool)]
        return (await closed_loop(calls, seconds)).rate
