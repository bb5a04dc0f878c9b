"""What added nodes take off the busiest one: a model of scaling out, and the leader's share of a forwarded request.

All nodes share this machine's cores, so total throughput says nothing. Operations per CPU-second of the busiest node
estimate what the cluster could serve if each node had a core of its own.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import partial

from benchmarks import clusters, etcd, h2load
from benchmarks.load import WARMUP_SECONDS, closed_loop, cpu_seconds, key_of, native_call, scattered_keys
from benchmarks.report import Table
from benchmarks.run import Run
from benchmarks.subjects import etcd_api
from kvstore.testing.process_cluster import ProcessCluster

SHARDS_PER_NODE = 4
CALLERS_PER_THREE_NODES = 256
KEYS_PER_NODE = 2_000
BALANCE_SECONDS_MAX = 8.0
TICK_SECONDS = 0.01  # the resolution of CPU time
HIBERNATION_SECONDS = 4.5  # until shards that are only read stop their heartbeats
REQUESTS = {"Get": (etcd.RANGE, etcd_api.GET), "Txn": (etcd.TXN, etcd_api.UPDATE)}


async def measure(run: Run) -> list[Table]:
    model = Table(["Nodes", "Gets per CPU-second", "Ratio", "Puts per CPU-second", "Ratio"])
    shapes = [(1, 3), (1, 4), (2, 3)] if run.scale == "smoke" else [(1, 3), (1, 6), (1, 9), (3, 3)]
    rates = {shape: await _rates(run, *shape) for shape in shapes}
    for (copies, nodes), (gets, puts) in rates.items():
        label = nodes if copies == 1 else f"{copies} separate clusters of {nodes}"
        model.add(label, gets, gets / rates[1, 3][0], puts, puts / rates[1, 3][1])
    return [model, await _forwarding(run)]


async def _rates(run: Run, copies: int, nodes: int) -> tuple[float, float]:
    """Gets and puts per CPU-second of the busiest node. Separate clusters show what sharing the cores alone costs."""
    keys, smoke = nodes * run.size(KEYS_PER_NODE, 100), run.scale == "smoke"

    async def prepare(cluster: ProcessCluster) -> None:
        await clusters.spread(cluster, nodes * run.size(SHARDS_PER_NODE, 1), keys)
        await _finish_balancing(cluster, 0 if smoke else BALANCE_SECONDS_MAX)
        await clusters.fill(cluster, keys)

    async def rate(workload: str, seconds: float) -> float:
        loads = [_load(cluster, workload, keys, seconds) for cluster in all_clusters]
        if workload == "put":
            loads = [clusters.with_flush(one, seconds, load) for one, load in zip(all_clusters, loads, strict=True)]
        counts, busiest = zip(*await asyncio.gather(*loads), strict=True)
        return float(sum(counts) / max(busiest))

    async with AsyncExitStack() as stack:
        all_clusters = [await stack.enter_async_context(clusters.kvstore(run, nodes)) for _ in range(copies)]
        await asyncio.gather(*map(prepare, all_clusters))
        await asyncio.sleep(0 if smoke else HIBERNATION_SECONDS)
        seconds = run.seconds(writes=True)
        return await rate("get", 0.6 * seconds), await rate("put", seconds)


async def _finish_balancing(cluster: ProcessCluster, seconds: float) -> None:
    """`spread` stops at a rough balance, but one leader more would decide which node is the busiest."""

    async def even() -> bool:
        return set(Counter(row["leader"] for row in await clusters.shards(cluster)).values()) == {SHARDS_PER_NODE}

    await clusters.configure(cluster, rebalance=True, **clusters.FAST_MOVES)
    with suppress(TimeoutError):
        await asyncio.wait_for(clusters.wait_for(even), seconds)
    await clusters.configure(cluster, rebalance=False)
    await clusters.wait_for(partial(clusters.shards, cluster))


async def _load(cluster: ProcessCluster, workload: str, keys: int, seconds: float) -> tuple[int, float]:
    """The operations, and the CPU seconds of the busiest node."""
    pids, done = clusters.pids(cluster), 0

    async def counted() -> None:
        nonlocal done
        await call()
        done += 1

    async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        call = native_call(kv, workload, scattered_keys(keys))
        await asyncio.gather(*(kv.get(key_of(number)) for number in range(0, keys, 50)))  # connects to every leader
        before = [cpu_seconds([pid]) for pid in pids]
        await closed_loop([counted] * (CALLERS_PER_THREE_NODES * len(pids) // 3), seconds)
        return done, max(TICK_SECONDS, *(cpu_seconds([pid]) - used for pid, used in zip(pids, before, strict=True)))


async def _forwarding(run: Run) -> Table:
    table = Table(["Leader CPU, µs", "Direct", "Via a follower", "Ratio", "Via a node without a replica", "Ratio"])
    async with clusters.kvstore(run, 4, etcd=["etcd"]) as cluster:
        await etcd_api.fill([cluster.etcd_address(name) for name in cluster.nodes], 1)
        await clusters.wait_for(partial(clusters.shards, cluster))
        (shard,) = [row for row in await clusters.shards(cluster) if row["keyspace"] == "etcd"]
        leader, holders = shard["leader"], {one["node"] for one in shard["replicas"]}
        targets = leader, min(holders - {leader}), min(cluster.nodes.keys() - holders)
        for label, (method, request) in REQUESTS.items():
            for callers, shape in list(etcd_api.CALLERS.items())[-run.size(2, 1) :]:
                load = h2load.Load(method, request, *shape)
                direct, near, far = [await _leader_cpu(run, cluster, leader, name, load) for name in targets]
                table.add(f"{label}, {callers}", direct, near, near / direct, far, far / direct)
    return table


async def _leader_cpu(run: Run, cluster: ProcessCluster, leader: str, receiver: str, load: h2load.Load) -> float:
    """µs per request, including the flush of what the round and its warm-up wrote."""
    pids, seconds = [cluster[leader].pid], run.seconds(writes=False)
    result = await h2load.measure(cluster.etcd_address(receiver), load, seconds, pids)
    flushing = 0.0
    if load.method == etcd.TXN:
        before = cpu_seconds(pids)
        await clusters.flush(cluster)
        flushing = (cpu_seconds(pids) - before) * seconds / (seconds + min(WARMUP_SECONDS, seconds))
    return max(result.sample.cpu + flushing * 1e6 / result.answered, TICK_SECONDS * 1e6 / result.answered)
