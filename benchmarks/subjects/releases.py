"""`kvctl bench` on each release, in one run.

Invariant: each release runs its own nodes and its own kvctl, and a round with an error fails the subject.
"""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks import clusters, releases
from benchmarks.processes import kvctl
from benchmarks.report import Table, middle, ratio
from benchmarks.run import ROOT, Run
from benchmarks.subjects.throughput import LOADS, label_of
from kvstore import __version__
from kvstore.testing.process_cluster import ProcessCluster

ROUNDS = 6  # even, so that each order of the releases comes equally often
WARMUP_SECONDS = 0.5


async def measure(run: Run) -> list[Table]:
    async def bench(checkout: Path, cluster: ProcessCluster, workload: str, callers: int, load: str) -> float:
        seconds = run.seconds(writes=workload == "put")
        arguments = f"--workload={workload} --clients={callers} --keys={run.keys} --duration={seconds} {load} --keep"
        arguments += f" --warmup={min(WARMUP_SECONDS, seconds)} --output=json"
        running = kvctl(cluster.endpoints, "bench", *arguments.split(), variables=clusters.importing(checkout))
        report = json.loads(await running)
        if report["errors"]:
            raise RuntimeError(f"kvctl bench had errors: {report['errors_by_code']}")
        await clusters.flush(cluster)  # instead of during another release's round
        return float(report["ops_per_second"])

    checkouts = {name: await clusters.checkout(run, commit) for name, commit in releases.COMMITS.items()}
    earlier = list(checkouts)
    table = Table(["Operations/s", *earlier, __version__, f"To {releases.PREVIOUS}", "To the fastest earlier one"])
    async with AsyncExitStack() as stack:
        sides = {}
        for name, checkout in (checkouts | {__version__: ROOT}).items():
            cluster = await stack.enter_async_context(clusters.kvstore(run, checkout=checkout))
            sides[name] = partial(bench, checkout, cluster)
            await sides[name]("get", 256, "--load")
        for workload, callers in LOADS:
            samplers = {name: partial(side, workload, callers, "--no-load") for name, side in sides.items()}
            rates = await run.alternate(samplers, rounds=run.size(ROUNDS, 1))
            baselines = rates[releases.PREVIOUS], max((rates[name] for name in earlier), key=median)
            ratios = [ratio(rates[__version__], baseline) for baseline in baselines]
            table.add(label_of(workload, callers), *map(middle, rates.values()), *ratios)
    return [table]
