"""Measure watches beside etcd, mass expiry, and disk use with history. Prints a Markdown table.

python -m benchmarks.watch                          about 2 minutes
python -m benchmarks.watch --parts latency,fanout   selected parts
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from benchmarks.compare import etcd
from benchmarks.compare.native import installed
from benchmarks.operations import UNTOUCHED
from benchmarks.parts import Report, main
from benchmarks.watch import delivery, retention
from benchmarks.watch.sizes import SIZES, Sizes
from benchmarks.watch.stores import EtcdStore, KvStore, Store
from kvstore.testing.process_cluster import ProcessCluster

# Parts run in this order: `idle` measures memory, so it needs servers that have not freed any yet.
COMPARED = {"idle": delivery.idle, "latency": delivery.latency, "fanout": delivery.fanout}
ALONE = {"expiry": retention.expiry, "disk": retention.disk}
PARTS = (*COMPARED, *ALONE)
SAMPLE_SECONDS_MAX = 120.0


async def measure(parts: set[str], sizes: Sizes, folder: Path, report: Report) -> None:
    async with ProcessCluster(folder) as cluster:
        await cluster.ask("n1", "PATCH", "/v1/settings", UNTOUCHED)
        own = KvStore(cluster)
        if parts & COMPARED.keys():
            await compare(own, parts, sizes, folder, report)
        for part, sample in ALONE.items():
            if part in parts:
                async with asyncio.timeout(SAMPLE_SECONDS_MAX):
                    report.add("kvstore", await sample(own, sizes))


async def compare(own: KvStore, parts: set[str], sizes: Sizes, folder: Path, report: Report) -> None:
    async with contextlib.AsyncExitStack() as stack:
        stores: list[tuple[str, Store]] = [("kvstore", own)]
        if installed("etcd"):
            stores.append(("etcd", EtcdStore(await stack.enter_async_context(etcd.Etcd(folder)))))
        for sample in (sample for part, sample in COMPARED.items() if part in parts):
            for number in range(sizes.rounds):
                for name, store in reversed(stores) if number % 2 else stores:
                    async with asyncio.timeout(SAMPLE_SECONDS_MAX):
                        report.add(name, await sample(store, sizes, number))


if __name__ == "__main__":
    main(__doc__, PARTS, SIZES, measure)
