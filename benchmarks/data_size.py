"""Compare put and get throughput at two data sizes, with default settings.

    python -m benchmarks.data_size [--megabytes 100,4000] [--data DIR] [--rounds 3] [--seconds 20]

Each size gets a cluster of three processes, loaded in key order and split by the placement driver. The clusters take
turns with the same callers, value size and uniformly chosen keys. Results are medians; `flushes` is per node and round.
The default sizes need about 20 GB of disk. With --data, the loaded clusters are kept for later runs.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import statistics
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import uvloop

from benchmarks.command import data_folder
from benchmarks.groups import cpu_seconds
from kvstore.cli.benchmark.load import Load
from kvstore.cli.benchmark.workloads import WORKLOADS, Plan, key_of
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster, until

LOAD_KEYS = 500  # concurrent puts while loading
PATIENCE_SECONDS = 300.0


@dataclass(frozen=True, slots=True)
class Sample:
    rate: float
    p99_ms: float
    cpu_us: float  # of all nodes, per operation
    flushes: float
    errors: int


@dataclass(frozen=True, slots=True)
class Subject:
    """A cluster of one size."""

    cluster: ProcessCluster
    client: Client
    megabytes: int
    value_bytes: int

    @property
    def keys(self) -> int:
        return max(1, self.megabytes * 1_000_000 // self.value_bytes)

    async def fill(self) -> None:
        """Write the keys that an earlier run has not written, and wait for the splits."""
        progress = self.cluster.folder / "loaded"
        value = random.Random(0).randbytes(self.value_bytes)
        for first in range(int(progress.read_text() or 0) if progress.exists() else 0, self.keys, LOAD_KEYS):
            end = min(first + LOAD_KEYS, self.keys)
            await asyncio.gather(*(self.client.put(key_of(number), value) for number in range(first, end)))
            progress.write_text(str(end))
        await until(self._is_settled, seconds=PATIENCE_SECONDS)

    async def _is_settled(self) -> bool:
        operators = await self.cluster.get("n1", "/v1/operators")
        return operators is not None and all(one["state"] != "running" for one in operators)

    async def measure(self, workload: str, *, callers: int, seconds: float, seed: int) -> Sample:
        rng = random.Random(f"{workload} {seed}")
        plan = Plan(WORKLOADS[workload], self.keys, "uniform", rng)
        load = Load(self.client, plan, clients=callers, value_size=self.value_bytes, rng=rng)
        running = asyncio.create_task(load.run())
        await asyncio.wait([running], timeout=seconds / 5)
        flushes, cpu = await self._flushes(), self._cpu_seconds()
        load.begin_interval()
        await asyncio.wait([running], timeout=seconds)
        tally = load.begin_interval()
        cpu, flushes = self._cpu_seconds() - cpu, await self._flushes() - flushes
        load.stop()
        await running
        await asyncio.sleep(seconds / 5)  # keep the remaining flush out of the other cluster's turn
        return Sample(
            rate=tally.operations / tally.seconds,
            p99_ms=tally.together().percentile(99) / 1e6,
            cpu_us=1e6 * cpu / max(1, tally.operations),
            flushes=flushes,
            errors=sum(tally.errors.values()),
        )

    def _cpu_seconds(self) -> float:
        return sum(cpu_seconds(node.pid) for node in self.cluster.nodes.values())

    async def _flushes(self) -> float:
        async with aiohttp.request("GET", f"{self.cluster.url('n1')}/metrics") as response:
            lines = (await response.text()).splitlines()
        (count,) = (line.split()[1] for line in lines if line.startswith("kvstore_state_flush_seconds_count"))
        return float(count)


class LargeCluster(ProcessCluster):
    """Allows more time for startup, when gigabytes of data may be outside the page cache."""

    async def wait_ready(self, *names: str, seconds: float = PATIENCE_SECONDS) -> None:
        await super().wait_ready(*names, seconds=seconds)


def cluster_in(folder: Path) -> ProcessCluster:
    """A cluster that keeps its addresses between runs, so that the nodes find each other again."""
    folder.mkdir(parents=True, exist_ok=True)
    cluster, saved = LargeCluster(folder), folder / "addresses.json"
    if not saved.exists():
        saved.write_text(json.dumps({name: node.address for name, node in cluster.nodes.items()}))
    for name, address in json.loads(saved.read_text()).items():
        cluster[name].address = address
    return cluster


async def compare(subjects: list[Subject], workload: str, options: argparse.Namespace) -> None:
    samples: dict[int, list[Sample]] = {subject.megabytes: [] for subject in subjects}
    for number in range(options.rounds):
        for subject in reversed(subjects) if number % 2 else subjects:
            sample = await subject.measure(workload, callers=options.callers, seconds=options.seconds, seed=number)
            samples[subject.megabytes].append(sample)
    base = statistics.median(one.rate for one in samples[subjects[0].megabytes])
    for subject in subjects:
        own = samples[subject.megabytes]
        rate, p99, cpu, flushes = (
            statistics.median(getattr(one, name) for one in own) for name in ("rate", "p99_ms", "cpu_us", "flushes")
        )
        print(
            f"{workload:4} {subject.megabytes:6} {len(await subject.client.routes()):6} {rate:8.0f} {rate / base:6.2f} "
            f"{p99:7.1f} {cpu:7.0f} {flushes:7.0f} {sum(one.errors for one in own):6}",
            flush=True,
        )


async def run(options: argparse.Namespace) -> None:
    async with contextlib.AsyncExitStack() as stack:
        folder = options.data or stack.enter_context(data_folder(None))
        subjects = []
        for megabytes in map(int, options.megabytes.split(",")):
            cluster = await stack.enter_async_context(cluster_in(folder / f"{megabytes}-{options.value_bytes}"))
            client = await stack.enter_async_context(cluster.client(timeout=PATIENCE_SECONDS))
            subjects.append(Subject(cluster, client, megabytes, options.value_bytes))
            await subjects[-1].fill()
        print("         MB shards    ops/s  ratio  p99 ms  CPU us flushes errors")
        for workload in options.workloads.split(","):
            await compare(subjects, workload, options)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", default="100,4000", help="data sizes; ratios are to the first one")
    parser.add_argument("--value-bytes", type=int, default=4_000)
    parser.add_argument("--workloads", default="get,put")
    parser.add_argument("--callers", type=int, default=256)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--data", type=Path, help="keep and reuse the clusters here [default: a temporary directory]")
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
