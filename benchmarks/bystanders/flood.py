"""Goodput when callers offer far more than the nodes can do. The nodes share one core."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from functools import partial

from benchmarks.bystanders.run import TIMEOUT_SECONDS, Run, SecondProcess, beside_busy_loop, on_one_core
from benchmarks.overload import VALUE, Frame, Overload, puts
from kvstore import operations as ops
from kvstore.client import Client, KVError, Transaction
from kvstore.testing.process_cluster import ProcessCluster, until

SPLIT_AT = "m"  # the keys of `puts` come before it
FACTOR = 10
STREAMS = 64
PEAK_CALLERS = 8, 64
FRAME_PUTS, BATCH_PUTS = 16, 100
KINDS = PUTS, BATCHES, TRANSACTIONS = "frames of puts", "batches", "transactions"
FRAMES = 4_000  # of each kind, encoded in advance; enough that concurrent transactions have different keys
LEASES, LEASE_SECONDS = 50, 5  # in each of two keyspaces
STOP_KEY = "stop"


async def mixed_writes(run: Run) -> None:
    sizes = run.sizes
    async with AsyncExitStack() as stack:
        second = stack.enter_context(SecondProcess())
        cluster = await stack.enter_async_context(run.cluster(split_at=SPLIT_AT))
        other = await stack.enter_async_context(cluster.client(keyspace="other", timeout=TIMEOUT_SECONDS))
        holders = asyncio.create_task(second.call(_hold_leases, cluster.endpoints))
        await until(partial(other.get, "held"))
        stack.enter_context(on_one_core(node.pid for node in cluster.nodes.values()))
        terms = await _terms(cluster)
        with closing(Overload(cluster, "stream", lanes=STREAMS, frame=1, frames=_mixed_frames())) as load:
            await load.open()
            rates = {callers: await load.capacity(sizes.seconds, callers) for callers in PEAK_CALLERS}
            burst = max(rates.values())
            # A short sample contains no flush, so the peak is measured for as long as the overload.
            peak = await load.capacity(sizes.long_seconds, max(rates, key=rates.__getitem__))
            flood = await load.level(FACTOR, FACTOR * burst, sizes.long_seconds)
        await other.put(STOP_KEY, b"1")
        figures = {
            "peak, requests per second": peak,
            "peak before the first flush, requests per second": burst,
            "requests offered per second": flood.offered,
            "requests sent per second": flood.offered - flood.unsent,
            "requests refused per second": flood.refused,
            "other errors": sum(flood.other.values()),
            "goodput relative to the peak, requests": flood.goodput / peak,
            "goodput relative to the peak, keys": flood.keys / (peak * (FRAME_PUTS + BATCH_PUTS + 2) / 3),
            **{f"{kind} committed per second": flood.kinds.get(kind, 0.0) for kind in KINDS},
            "elections": await _terms(cluster) - terms,
            f"leases lost, of {2 * LEASES}": await holders,
            **{f"largest node in quarter {at}, MiB": rss for at, rss in enumerate(flood.rss_by_quarter, 1)},
        }
        run.report.add("kvstore", {f"{FACTOR} times capacity: {label}": one for label, one in figures.items()})


def _mixed_frames() -> Iterator[Frame]:
    """Equal numbers of each kind, in random order. A frame counts as one request."""
    frames, source = [], puts(0)
    for number in range(FRAMES):
        batch = ops.Batch(0, list(itertools.islice(source, BATCH_PUTS)))
        txn = ops.Txn(0, [], [ops.Put(0, b"%b/%d" % (side, number), VALUE) for side in (b"a", b"z")])
        frames += [
            Frame.of(PUTS, list(itertools.islice(source, FRAME_PUTS)), FRAME_PUTS),
            Frame.of(BATCHES, [batch], BATCH_PUTS),
            Frame.of(TRANSACTIONS, [txn], 2),
        ]
    random.Random(0).shuffle(frames)
    return itertools.cycle(frames)


async def _hold_leases(endpoints: list[str]) -> int:
    """Returns how many were lost when STOP_KEY appears. A client reports a loss before the store can expire it."""
    async with Client(endpoints) as same, Client(endpoints, keyspace="other", timeout=TIMEOUT_SECONDS) as other:
        leases = [await kv.lease(LEASE_SECONDS).open() for kv in (same, other) for _ in range(LEASES)]
        await other.put("held", b"1")
        while not await other.get(STOP_KEY):  # noqa: ASYNC110 (another process writes it)
            await asyncio.sleep(0.5)
        return sum(lease.lost for lease in leases)


async def _terms(cluster: ProcessCluster) -> int:
    """Every election raises its shard's term."""
    rows = [row for name in cluster.nodes for row in (await cluster.ask(name, "GET", "/v1/status"))["shards"]]
    return sum({row["id"]: row["term"] for row in sorted(rows, key=lambda row: row["term"])}.values())


async def many_callers(run: Run) -> None:
    """The busy loop makes the nodes the bottleneck, and not the one client process."""
    few, many = run.sizes.callers
    async with run.cluster(split_at=SPLIT_AT) as cluster:
        pids = [node.pid for node in cluster.nodes.values()]
        async with beside_busy_loop(pids, run.folder):
            calm, _ = await _transfers(cluster, few, 2 * run.sizes.seconds)
            rate, failures = await _transfers(cluster, many, run.sizes.long_seconds)
    figures = {
        f"{few:,} callers: commits per second": calm,
        f"{many:,} callers: commits per second": rate,
        f"{many:,} callers: relative to {few:,}": rate / calm,
        f"{many:,} callers: failed without effect": failures[False],
        f"{many:,} callers: unknown outcomes": failures[True],
    }
    run.report.add("kvstore", {f"`transact`, {label}": one for label, one in figures.items()})


async def _transfers(cluster: ProcessCluster, callers: int, seconds: float) -> tuple[float, Counter[bool]]:
    """Each caller has its own two keys in two shards. Failures are counted by whether the outcome is unknown."""
    failures: Counter[bool] = Counter()

    async def transfer(keys: list[str], txn: Transaction) -> None:
        for key, value, change in zip(keys, await txn.get_many(keys), (-1, 1), strict=True):
            txn.put(key, str(int(value or 0) + change))

    async def caller(number: int) -> int:
        commits = 0
        while time.monotonic() < end:
            try:
                await kv.transact(partial(transfer, [f"a/{number}", f"z/{number}"]))
                commits += time.monotonic() < end
            except KVError as error:
                failures[error.outcome == "unknown"] += 1
        return commits

    async with cluster.client() as kv:
        end = time.monotonic() + seconds
        return sum(await asyncio.gather(*map(caller, range(callers)))) / seconds, failures
