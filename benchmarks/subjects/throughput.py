"""Closed-loop throughput and latency: beside etcd, and beside other configurations and commits of kvstore."""

import json
import sys
from contextlib import AsyncExitStack
from functools import partial
from itertools import product
from pathlib import Path

from benchmarks import clusters, etcd, load
from benchmarks.load import Sample
from benchmarks.processes import output_of
from benchmarks.report import Table, middle, ratio
from benchmarks.run import ROOT, Run
from kvstore.testing.process_cluster import ProcessCluster
from kvstore.testing.secure import secure_flags

CALLERS = 256
WORKLOADS = "get", "put"  # reads first, because writes leave background work behind
LOADS = list(product(WORKLOADS, (1, CALLERS)))


def label_of(workload: str, callers: int) -> str:
    return f"{workload.capitalize()}, {callers} caller{'s' * (callers > 1)}"


async def native(run: Run) -> list[Table]:
    table = Table.of_loads("kvstore", "etcd")
    async with clusters.both_stores(run) as (cluster, other):
        await clusters.fill(cluster, run.keys)
        if other:
            await etcd.fill(await etcd.leader_of(other.addresses), run.keys)
        for workload, callers in LOADS:
            sides = {"kvstore": partial(clusters.sample, run, cluster, workload, callers)}
            if other:
                seconds = run.seconds(writes=workload == "put")
                sides["etcd"] = partial(etcd.sample, other.addresses, other.pids, workload, callers, run.keys, seconds)
            table.add_load(label_of(workload, callers), *(await run.alternate(sides)).values())
    return [table]


async def scale(run: Run) -> list[Table]:
    shards, clients = run.size(64, 4), run.size(64, 4)
    async with AsyncExitStack() as stack:
        one, many, wide = [await stack.enter_async_context(clusters.kvstore(run, nodes)) for nodes in (3, 3, 5)]
        for cluster in many, wide:
            await clusters.spread(cluster, shards, run.keys)
        for cluster in one, many, wide:
            await clusters.fill(cluster, run.keys)
        shapes = {
            "1 shard": (one, 1),
            f"{shards} shards": (many, 1),
            f"{shards} shards, 5 nodes": (wide, 1),
            f"1 shard, {clients} clients": (one, clients),
        }
        cells: dict[str, list[str]] = {name: [] for name in shapes}
        for workload in WORKLOADS:
            sides = {
                name: partial(clusters.sample, run, cluster, workload, CALLERS, count)
                for name, (cluster, count) in shapes.items()
            }
            samples = await run.alternate(sides)
            for name, taken in samples.items():
                rates = [sample.rate for sample in taken]
                share = "1" if name == "1 shard" else ratio(rates, [sample.rate for sample in samples["1 shard"]])
                cells[name] += [middle(rates), share, middle(sample.p99 for sample in taken)]
    header = [f"{CALLERS} callers", "Gets/s", "Ratio", "p99, ms", "Puts/s", "Ratio", "p99, ms"]
    return [Table(header, [[name, *row] for name, row in cells.items()])]


async def security(run: Run) -> list[Table]:
    table = Table(["Secure, relative to plain", "Operations/s", "p50", "p99", "Server CPU"])
    flags = secure_flags(run.folder / "credentials")
    async with clusters.kvstore(run, flags=flags) as secure, clusters.kvstore(run) as plain:
        grant = {"name": "bench", "grants": [{"keyspace": "default", "access": "write"}]}
        token = (await secure.ask("n1", "POST", "/v1/tokens", grant))["token"]
        for cluster in secure, plain:
            await clusters.fill(cluster, run.keys)
        for workload in WORKLOADS:
            sides = {
                "secure": partial(clusters.sample, run, secure, workload, CALLERS, token=token),
                "plain": partial(clusters.sample, run, plain, workload, CALLERS),
            }
            ours, theirs = (zip(*rounds, strict=True) for rounds in (await run.alternate(sides)).values())
            table.add(label_of(workload, CALLERS), *map(ratio, ours, theirs))
    return [table]


async def regression(run: Run) -> list[Table]:
    """Each side runs its own servers and its own client."""

    async def sample(checkout: Path, cluster: ProcessCluster, workload: str, callers: int) -> Sample:
        seconds = run.seconds(writes=workload == "put")
        job = json.dumps(
            [str(checkout), cluster.endpoints, clusters.pids(cluster), workload, callers, run.keys, seconds]
        )
        running = output_of(sys.executable, load.__file__, job, variables=clusters.importing(checkout))
        output = await (clusters.with_flush(cluster, seconds, running) if workload == "put" else running)
        return Sample(*json.loads(output))

    table = Table.of_loads("this checkout", run.options.against)
    async with AsyncExitStack() as stack:
        stores = {}
        for name, checkout in {"ours": ROOT, "theirs": await clusters.checkout(run, run.options.against)}.items():
            cluster = await stack.enter_async_context(clusters.kvstore(run, checkout=checkout))
            await clusters.fill(cluster, run.keys)
            stores[name] = checkout, cluster
        for workload, callers in LOADS:
            sides = {name: partial(sample, *store, workload, callers) for name, store in stores.items()}
            samples = await run.alternate(sides, rounds=run.size(4, 1))  # each side goes first equally often
            table.add_load(label_of(workload, callers), *samples.values())
    return [table]
