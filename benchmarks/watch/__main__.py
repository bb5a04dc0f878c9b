"""Measure watches beside etcd, mass expiry, and disk use with history. Prints a Markdown table.

python -m benchmarks.watch                          about 2 minutes
python -m benchmarks.watch --parts latency,fanout   selected parts
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import time
from dataclasses import replace
from pathlib import Path

import uvloop

from benchmarks.command import data_folder, machine, make_parser
from benchmarks.compare import etcd
from benchmarks.compare.native import installed
from benchmarks.compare.page import number_text, table
from benchmarks.operations import UNTOUCHED
from benchmarks.watch import delivery, retention
from benchmarks.watch.sizes import SIZES, Sizes
from benchmarks.watch.stores import EtcdStore, KvStore, Store
from kvstore import __version__
from kvstore.testing.process_cluster import ProcessCluster

# Parts run in this order: `idle` measures memory, so it needs servers that have not freed any yet.
COMPARED = {"idle": delivery.idle, "latency": delivery.latency, "fanout": delivery.fanout}
ALONE = {"expiry": retention.expiry, "disk": retention.disk}
PARTS = (*COMPARED, *ALONE)
SAMPLE_SECONDS_MAX = 120.0


class Report:
    def __init__(self) -> None:
        self._rows: dict[str, dict[str, list[float]]] = {}

    def add(self, store: str, figures: delivery.Figures) -> None:
        for label, figure in figures.items():
            self._rows.setdefault(label, {"kvstore": [], "etcd": []})[store].append(figure)
            print(f"{store:8}{label}: {_median([figure])}", file=sys.stderr)

    def table(self) -> str:
        """Medians over rounds. The ratio is the median of the rounds' ratios."""
        rows = []
        for label, row in self._rows.items():
            ratios = [own / other for own, other in zip(row["kvstore"], row["etcd"], strict=False) if other > 0]
            rows.append([label, _median(row["kvstore"]), _median(row["etcd"]), _median(ratios)])
        return table(["Measurement", ">kvstore", ">etcd", ">Ratio"], rows)


def _median(samples: list[float]) -> str:
    median = statistics.median(samples) if samples else None
    return f"{median:,}" if isinstance(median, int) else number_text(median)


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


def describe(folder: Path, scale: str, sizes: Sizes) -> str:
    host = machine(folder)
    other = etcd.version() if installed("etcd") else "not installed (Debian: etcd-server)"
    return (
        f"Measured {time.strftime('%Y-%m-%d')}, {scale} run, {sizes.rounds} rounds: kvstore {__version__}, "
        f"etcd {other}. {host['cores']} cores, {host['file_system']}, Python {host['python']}. "
        f"Initial load average: {host['load_before']}."
    )


def main() -> None:
    parser = make_parser(__doc__, scale="full")
    parser.add_argument("--parts", default=",".join(PARTS), help="comma-separated [default: %(default)s]")
    parser.add_argument("--rounds", type=int, help=f"samples per store [default: {SIZES['full'].rounds}]")
    arguments = parser.parse_args()
    parts, sizes = set(arguments.parts.split(",")), SIZES[arguments.scale]
    if unknown := parts.difference(PARTS):
        parser.error(f"unknown part {min(unknown)!r}: choose from {', '.join(PARTS)}")
    if arguments.rounds is not None:
        if arguments.rounds < 1:
            parser.error("--rounds must be at least 1")
        sizes = replace(sizes, rounds=arguments.rounds)
    with data_folder(arguments.folder) as folder:
        report, description = Report(), describe(folder, arguments.scale, sizes)
        try:
            uvloop.run(measure(parts, sizes, folder, report))
        finally:  # a failed part does not discard the earlier ones
            print(f"{description}\n\n{report.table()}")


if __name__ == "__main__":
    main()
