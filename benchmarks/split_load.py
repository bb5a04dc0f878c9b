"""A gigabyte is loaded while shards split at 64 MiB: what callers feel, beside a cluster on which nothing splits.

    python -m benchmarks.split_load [--mib 1024] [--split-mib 64] [--callers 16] [--folder DIR]

Two clusters of three real processes on this machine and disk; one splits, the other doesn't. Both are loaded with the
same data, in turns of TURN_BYTES, so that whatever else the machine does meets both alike; while it is a cluster's
turn, callers put single keys all over the loaded range, one after the other each. Told are their p50, p99 and longest
put on both, the ratio of the p99 (at most 3 is wanted), the rates, and how many shards there are in the end.

The splits of a turn may go on into the other cluster's: they cost both of them processor time, and are seen as callers'
latencies only where they happen.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import uvloop

from kvstore.base.errors import KVError
from kvstore.cli.histogram import Histogram
from kvstore.client import Client
from kvstore.testing.process_cluster import ProcessCluster

MIB = 1 << 20
VALUE = b"v" * 1_000
CHUNK_KEYS = 250
FRAMES = 4  # of the load, under way at once
TURN_BYTES = 32 * MIB
WANTED = 3.0
NEVER = {"split_bytes": 4096 * MIB, "split_load": 1_000_000_000, "merge_bytes": 0}


def key_of(number: int) -> bytes:
    return b"%08x" % (number * 2_654_435_761 % (1 << 32))  # all over the keyspace, whatever the order


class Loaded:
    """One of the two clusters, and what its callers have felt."""

    def __init__(self, name: str, cluster: ProcessCluster, client: Client) -> None:
        self.name = name
        self.cluster = cluster
        self.client = client
        self.latencies = Histogram()
        self.errors = 0
        self.seconds = 0.0

    async def turn(self, numbers: range, *, callers: int, rng: random.Random) -> None:
        began = time.monotonic()
        calling = [asyncio.create_task(self._call(random.Random(rng.random()), numbers.stop)) for _ in range(callers)]
        firsts = iter(range(numbers.start, numbers.stop, CHUNK_KEYS))
        await asyncio.gather(*(self._feed(firsts, numbers.stop) for _ in range(FRAMES)))
        self.seconds += time.monotonic() - began
        for task in calling:
            task.cancel()
        for result in await asyncio.gather(*calling, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def _feed(self, firsts: Iterator[int], stop: int) -> None:
        for first in firsts:
            left = [(key_of(number), VALUE) for number in range(first, min(first + CHUNK_KEYS, stop))]
            while left:
                results = await self.client.put_many(left, timeout=60)
                left = [pair for pair, result in zip(left, results, strict=True) if isinstance(result, KVError)]

    async def _call(self, rng: random.Random, stop: int) -> None:
        while True:
            began = time.perf_counter_ns()
            try:
                await self.client.put(key_of(rng.randrange(stop)), VALUE)
                self.latencies.record(time.perf_counter_ns() - began)
            except KVError:
                self.errors += 1

    def told(self, quantile: float) -> float:
        """ms."""
        return self.latencies.percentile(quantile) / 1e6


async def measure(folder: Path, options: argparse.Namespace) -> bool:
    keys = options.mib * MIB // len(VALUE)
    async with AsyncExitStack() as stack:
        subjects = []
        for name, settings in (
            ("splits", {"split_bytes": options.split_mib * MIB, "merge_bytes": 0}),
            ("whole", NEVER),
        ):
            path = folder / name
            path.mkdir()
            cluster = await stack.enter_async_context(ProcessCluster(path))
            client = await stack.enter_async_context(cluster.client())
            await cluster.ask("n1", "PATCH", "/v1/settings", settings)
            subjects.append(Loaded(name, cluster, client))
        rng = random.Random(1)
        each = TURN_BYTES // len(VALUE)
        for first in range(0, keys, each):
            for subject in subjects:
                await subject.turn(range(first, min(first + each, keys)), callers=options.callers, rng=rng)
            print(f"{(first + each) * len(VALUE) // MIB:,} MiB, load average {os.getloadavg()[0]:.1f}", flush=True)
        for subject in subjects:
            shards = len(await subject.client.routes())
            rate = keys / subject.seconds
            print(
                f"{subject.name}: {shards} shards, {rate:,.0f} keys/s; {subject.latencies.count:,} puts of callers: "
                f"p50 {subject.told(50):.1f}, p99 {subject.told(99):.1f}, p99.9 {subject.told(99.9):.1f}, "
                f"longest {subject.told(100):.1f} ms; {subject.errors} failed"
            )
        ratio = subjects[0].told(99) / subjects[1].told(99)
        print(f"p99 while shards split, to that where none does: {ratio:.2f} (wanted: at most {WANTED:.0f})")
        return ratio <= WANTED


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024, help="of values that are loaded into each")
    parser.add_argument("--split-mib", type=int, default=64)
    parser.add_argument("--callers", type=int, default=16)
    parser.add_argument("--folder", help="where the data goes to: a disk with 20 GiB free [the temporary folder]")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kvstore-split-load-", dir=options.folder) as folder:
        reached = uvloop.run(measure(Path(folder), options))
    raise SystemExit(0 if reached else 1)


if __name__ == "__main__":
    main()
