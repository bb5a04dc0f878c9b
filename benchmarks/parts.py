"""The command line and Markdown report of a benchmark that has selectable parts and runs beside etcd."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import uvloop

from benchmarks.command import data_folder, machine, make_parser
from benchmarks.compare import etcd
from benchmarks.compare.native import installed
from benchmarks.compare.page import number_text, table
from kvstore import __version__


@dataclass(frozen=True, kw_only=True)
class Rounds:
    rounds: int


S = TypeVar("S", bound=Rounds)


class Report:
    def __init__(self) -> None:
        self._rows: dict[str, dict[str, list[float]]] = {}

    def add(self, store: str, figures: Mapping[str, float]) -> None:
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


def describe(folder: Path, scale: str, sizes: Rounds) -> str:
    host = machine(folder)
    other = etcd.version() if installed("etcd") else "not installed (Debian: etcd-server)"
    return (
        f"Measured {time.strftime('%Y-%m-%d')}, {scale} run, {sizes.rounds} rounds: kvstore {__version__}, "
        f"etcd {other}. {host['cores']} cores, {host['file_system']}, Python {host['python']}. "
        f"Initial load average: {host['load_before']}."
    )


def main(
    usage: str | None,
    names: Collection[str],
    scales: Mapping[str, S],
    measure: Callable[[set[str], S, Path, Report], Coroutine[Any, Any, None]],
) -> None:
    parser = make_parser(usage, scale="full")
    parser.add_argument("--parts", default=",".join(names), help="comma-separated [default: %(default)s]")
    parser.add_argument("--rounds", type=int, help=f"samples per store [default: {scales['full'].rounds}]")
    arguments = parser.parse_args()
    parts, sizes = set(arguments.parts.split(",")), scales[arguments.scale]
    if unknown := parts.difference(names):
        parser.error(f"unknown part {min(unknown)!r}: choose from {', '.join(names)}")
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
