"""What added nodes take off the busiest one: a model of scaling out, and the leader's share of a forwarded request.

All nodes share this machine's cores, so total throughput says nothing. Operations per CPU-second of the busiest node
estimate what the cluster could serve if each node had a core of its own.
"""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from benchmarks import clusters, etcd, h2load
from benchmarks.load import WARMUP_SECONDS, cpu_seconds, key_of, native_call, scattered_keys
from benchmarks.report import Table, middle, ratio
from benchmarks.run import Run
from benchmarks.subjects import etcd_api
from kvstore.testing.process_cluster import ProcessCluster

SHARDS_PER_NODE = 4
CALLERS_PER_THREE_NODES = 256
KEYS_PER_NODE = 2_000
WAVES = {"get": 400, "put": 80}
ROUNDS = 6
TICK_SECONDS = 0.01  # the resolution of CPU time
HIBERNATION_SECONDS = 4.5  # until shards that are only read stop their heartbeats
REQUESTS = {"Get": (etcd.RANGE, etcd_api.GET), "Txn": (etcd.TXN, etcd_api.UPDATE)}


class Shape(NamedTuple):
    nodes: int
    copies: int = 1  # separate clusters show what sharing the cores alone costs
    regroup: bool = True

    @property
    def label(self) -> str:
        label = str(self.nodes) if self.copies == 1 else f"{self.copies} separate clusters of {self.nodes}"
        return label if self.regroup else f"{label}, `regroup=false`"


async def measure(run: Run) -> list[Table]:
    model = Table(["Nodes", "Replica sets", "Gets per CPU-second", "Ratio", "Puts per CPU-second", "Ratio"])
    shapes = [Shape(3), Shape(6), Shape(9), Shape(9, regroup=False), Shape(3, copies=3)]
    if run.scale == "smoke":
        shapes = [Shape(3), Shape(4, regroup=False), Shape(3, copies=2)]
    async with AsyncExitStack() as stack:
        sides = {shape.label: await _start(run, stack, shape) for shape in shapes}
        await asyncio.sleep(0 if run.scale == "smoke" else HIBERNATION_SECONDS)
        rounds = run.size(ROUNDS, 1)
        gets, puts = [
            await run.alternate({label: partial(_rate, run, side, workload) for label, side in sides.items()}, rounds)
            for workload in ("get", "put")
        ]
        for label, side in sides.items():
            sets = sum([len(await clusters.replica_sets(cluster)) for cluster in side])
            figures = [(middle(rates[label]), ratio(rates[label], rates["3"])) for rates in (gets, puts)]
            model.add(label, sets, *figures[0], *figures[1])
    return [model, await _forwarding(run)]


def _keys(run: Run, cluster: ProcessCluster) -> int:
    return len(cluster.nodes) * run.size(KEYS_PER_NODE, 100)


async def _start(run: Run, stack: AsyncExitStack, shape: Shape) -> list[ProcessCluster]:
    async def prepare(cluster: ProcessCluster) -> None:
        await clusters.configure(cluster, regroup=shape.regroup)
        await clusters.spread(cluster, shape.nodes * run.size(SHARDS_PER_NODE, 1), _keys(run, cluster))
        await clusters.finish_balancing(run, cluster)  # one leader more would decide which node is the busiest
        await clusters.fill(cluster, _keys(run, cluster))

    started = [await stack.enter_async_context(clusters.kvstore(run, shape.nodes)) for _ in range(shape.copies)]
    await asyncio.gather(*map(prepare, started))
    return started


async def _rate(run: Run, side: list[ProcessCluster], workload: str) -> float:
    """Operations per CPU-second of the busiest node."""
    waves = run.size(WAVES[workload], 4)
    counts, busiest = zip(
        *await asyncio.gather(*[_load(one, workload, _keys(run, one), waves) for one in side]), strict=True
    )
    return float(sum(counts) / max(busiest))


async def _load(cluster: ProcessCluster, workload: str, keys: int, waves: int) -> tuple[int, float]:
    """The operations, and the CPU seconds of the busiest node with its flush.

    In a closed loop, the size of the batches would depend on how the processes happen to share the cores.
    """
    pids = clusters.pids(cluster)
    callers = CALLERS_PER_THREE_NODES * len(pids) // 3
    async with cluster.client(timeout=clusters.TIMEOUT_SECONDS) as kv:
        call = native_call(kv, workload, scattered_keys(keys))
        await asyncio.gather(*(kv.get(key_of(number)) for number in range(0, keys, 50)))  # connects to every leader
        before = [cpu_seconds([pid]) for pid in pids]
        for _ in range(waves):
            await asyncio.gather(*(call() for _ in range(callers)))
        if workload == "put":
            await clusters.flush(cluster)
        used = [cpu_seconds([pid]) - earlier for pid, earlier in zip(pids, before, strict=True)]
    return waves * callers, max(TICK_SECONDS, *used)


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
