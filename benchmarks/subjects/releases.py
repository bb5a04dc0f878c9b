"""Each release beside the earlier ones, in one run: `kvctl bench`, and requests to the etcd API.

Invariant: each release runs its own nodes and its own kvctl, and a round with an error fails the subject.
"""

import json
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import clusters, releases
from benchmarks.load import WARMUP_SECONDS, Sample, cpu_seconds
from benchmarks.processes import kvctl
from benchmarks.report import Table, middle, ratio
from benchmarks.run import ROOT, Run
from benchmarks.subjects import etcd_api
from benchmarks.subjects.throughput import CALLERS, LOADS, label_of
from kvstore import __version__
from kvstore.testing.process_cluster import ProcessCluster

ROUNDS = 6  # even, so that each order of the releases comes equally often


class Side(NamedTuple):
    checkout: Path
    cluster: ProcessCluster


class Round(NamedTuple):
    rate: float  # operations per second
    cpu: float  # µs per operation, of all servers, until they have flushed


async def measure(run: Run) -> list[Table]:
    loads: dict[str, Callable[[Side], Awaitable[Round]]] = {
        f"`kvctl bench`: {label_of(*load)}": partial(_bench, run, *load, "--no-load") for load in LOADS
    }
    loads["etcd API: Get, 1 caller"] = partial(_etcd, etcd_api.gets, run.seconds(writes=False))
    loads["etcd API: Txn, 1 caller"] = partial(_etcd, etcd_api.updates, run.seconds(writes=False))
    checkouts = {name: await clusters.checkout(run, commit) for name, commit in releases.COMMITS.items()}
    columns = [*checkouts, __version__, f"To {releases.PREVIOUS}"]
    rates, costs = Table(["Operations/s", *columns, "To the fastest earlier one"]), Table(["Server CPU, µs", *columns])
    async with AsyncExitStack() as stack:
        sides = {}
        for name, checkout in (checkouts | {__version__: ROOT}).items():
            cluster = await stack.enter_async_context(clusters.kvstore(run, checkout=checkout, etcd=["etcd"]))
            sides[name] = Side(checkout, cluster)
            await etcd_api.fill([cluster.etcd_address(node) for node in cluster.nodes], 1)
            await _bench(run, "get", CALLERS, "--load", sides[name])
        for label, load in loads.items():
            samplers = {name: partial(load, side) for name, side in sides.items()}
            rounds = await run.alternate(samplers, rounds=run.size(ROUNDS, 1))
            *earlier, ours = [[one.rate for one in side] for side in rounds.values()]
            fastest = max(earlier, key=median)
            rates.add(label, *map(middle, (*earlier, ours)), ratio(ours, earlier[-1]), ratio(ours, fastest))
            *earlier, ours = [[one.cpu for one in side] for side in rounds.values()]
            costs.add(label, *map(middle, (*earlier, ours)), ratio(ours, earlier[-1]))
    return [rates, costs]


async def _bench(run: Run, workload: str, callers: int, preload: str, side: Side) -> Round:
    seconds = run.seconds(writes=workload == "put")
    flags = f"--workload={workload} --clients={callers} --keys={run.keys} --duration={seconds} {preload} --keep"
    flags += f" --warmup={WARMUP_SECONDS} --output=json"

    async def bench() -> float:
        variables = clusters.importing(side.checkout)
        report = json.loads(await kvctl(side.cluster.endpoints, "bench", *flags.split(), variables=variables))
        if report["errors"]:
            raise RuntimeError(f"kvctl bench had errors: {report['errors_by_code']}")
        return float(report["ops_per_second"])

    return await _round(side.cluster, bench(), seconds)


async def _etcd(load: Callable[..., Awaitable[Sample]], seconds: float, side: Side) -> Round:
    async def rate() -> float:
        return (await load([side.cluster.etcd_address(name) for name in side.cluster.nodes], [], (1, 1), seconds)).rate

    return await _round(side.cluster, rate(), seconds)


async def _round(cluster: ProcessCluster, load: Awaitable[float], seconds: float) -> Round:
    """The load runs for `seconds` after its warm-up, and returns its rate."""
    before = cpu_seconds(clusters.pids(cluster))
    rate = await load
    await clusters.flush(cluster)  # instead of during another release's round
    return Round(rate, (cpu_seconds(clusters.pids(cluster)) - before) / (rate * (seconds + WARMUP_SECONDS)) * 1e6)
