"""The throughput of queued workflow runs: beside an earlier release, and with and without `strict`."""

import sys
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks import clusters
from benchmarks.apps import servers
from benchmarks.load import cpu_seconds
from benchmarks.report import Table
from benchmarks.run import ROOT, Run
from benchmarks.subjects.integrity import RELEASE, RELEASE_COMMIT
from kvstore import __version__


class Sample(NamedTuple):
    rate: float
    worker_cpu: float  # microseconds per run, like the next
    server_cpu: float


async def measure(run: Run) -> list[Table]:
    sides = {RELEASE: partial(_sample, run, await clusters.checkout(run, RELEASE_COMMIT), RELEASE, "")}
    for modes in "", "unchecked", "models", "models unchecked":
        sides[modes] = partial(_sample, run, ROOT, __version__, modes)
    samples = await run.alternate(sides, rounds=run.size(6, 1))
    table = Table(["Queued runs", "Runs/s", "Ratio", "Worker CPU, µs", "Server CPU, µs"])
    for label, ours, theirs in (
        (f"Integers: {__version__} / {RELEASE}", "", RELEASE),
        ("Integers: default / `strict=False`", "", "unchecked"),
        ("Models: default / `strict=False`", "models", "models unchecked"),
    ):
        table.add_pairs(label, samples[ours], samples[theirs], *Sample._fields)
    return [table]


async def _sample(run: Run, checkout: Path, version: str, modes: str) -> Sample:
    """On a new cluster, so that no sample pays for the flush of another."""
    callers, seconds = run.size(64, 8), run.seconds(writes=True)
    async with clusters.kvstore(run, checkout=checkout) as cluster:
        system, address = f"kvstore queued {modes}", ",".join(cluster.endpoints)
        async with servers.application(system, sys.executable, address, run.folder, checkout) as (app, imported):
            if imported != f"kvstore {version}":
                raise RuntimeError(f"the worker has imported {imported} instead of {version}")
            await app.load(callers, seconds / 5)  # fills caches
            processes = [app.process.pid], clusters.pids(cluster)
            before, began = list(map(cpu_seconds, processes)), time.perf_counter()
            count = len(await app.load(callers, seconds))
            elapsed = time.perf_counter() - began
            used = (cpu_seconds(pids) - earlier for pids, earlier in zip(processes, before, strict=True))
            return Sample(count / elapsed, *(1e6 * one / count for one in used))
