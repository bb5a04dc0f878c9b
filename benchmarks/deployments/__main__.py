"""Measure throughput with many shards, many clients, a lone caller and many processes.

    python -m benchmarks.deployments                                   under 4 minutes; prints a Markdown table
    python -m benchmarks.deployments --rows lone --against CHECKOUT    this tree relative to another checkout

Both sides of a ratio have the same number of callers, and take turns going first.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from statistics import median

import uvloop

from benchmarks.command import data_folder, make_parser
from benchmarks.compare.native import GeneratorError, installed
from benchmarks.compare.page import number_text, ratio_text, table
from benchmarks.deployments.generator import ETCD_MODULES, Sample
from benchmarks.deployments.stores import Side, Stores
from benchmarks.parts import Rounds, describe

FASTEST = "fastest"  # replaced by the etcd library that wins a trial
TRIAL_SECONDS_MAX = 1.0
SCALES = {"full": (3, 1.2, 100_000), "quick": (1, 1.0, 10_000), "smoke": (1, 0.1, 100)}  # rounds, seconds, keys
HEAD = ("Measured", "Baseline", "Workload", ">Operations/s", ">Ratio", ">Range", ">Server CPU, µs", ">Client CPU, µs")


@dataclass(frozen=True)
class Row:
    title: str
    side: Side
    baseline_title: str
    baseline: Side


ROWS = {
    "shards": Row("64 shards, 256 callers", Side("Client", 64, callers=256), "1 shard", Side("Client", callers=256)),
    "clients": Row("64 callers, a client each", Side("Client", clients=64), "one client", Side("Client", callers=64)),
    "lone": Row("1 caller", Side("Client"), "etcd", Side("h2load", 0)),
    "shared": Row("64 callers, one client", Side("Client", callers=64), "etcd", Side("h2load", 0, callers=64)),
    "processes": Row(
        "16 processes, a `SyncClient` each", Side("SyncClient", processes=16), "etcd", Side(FASTEST, 0, processes=16)
    ),
    "sync": Row("1 caller, `SyncClient`", Side("SyncClient"), "etcd", Side("h2load", 0)),
}


def select_rows(arguments: argparse.Namespace) -> list[Row]:
    rows = []
    for row in (ROWS[name] for name in arguments.rows):
        if arguments.against:
            checkout = arguments.against.resolve()
            rows.append(replace(row, baseline_title=checkout.name, baseline=replace(row.side, checkout=checkout)))
        elif not row.baseline.shards and not installed("etcd"):
            print(f"Skipped {row.title}: etcd is not installed (Debian: etcd-server).")
        elif row.baseline.library == "h2load" and not installed("h2load"):
            print(f"Skipped {row.title}: h2load is not installed (Debian: nghttp2-client).")
        elif row.baseline.library == FASTEST and not arguments.etcd_clients:
            print(f"Skipped {row.title}: no Python client for etcd is installed (pip install 'kvstore[bench]').")
        else:
            rows.append(row)
    return rows


async def fastest(stores: Stores, side: Side, workload: str, arguments: argparse.Namespace) -> Side:
    candidates = [replace(side, library=name) for name in arguments.etcd_clients]
    if len(candidates) == 1:
        return candidates[0]
    seconds = min(arguments.seconds, TRIAL_SECONDS_MAX)
    rates = {one: (await stores.sample(one, workload, seconds)).rate for one in candidates}
    candidates.sort(key=rates.__getitem__, reverse=True)
    print(f"etcd clients, {workload}s/s: " + "; ".join(f"{one.library} {rates[one]:,.0f}" for one in candidates) + ".")
    return candidates[0]


def figures(measured: list[Sample], baseline: list[Sample]) -> list[str]:
    """Medians over rounds, as `measured / baseline`. The ratio is the median of the rounds' ratios."""

    def both(figure: Callable[[Sample], float]) -> str:
        return " / ".join(number_text(median(map(figure, samples))) for samples in (measured, baseline))

    ratios = [one.rate / other.rate for one, other in zip(measured, baseline, strict=True)]
    return [
        both(lambda one: one.rate),
        ratio_text(median(ratios)),
        f"{ratio_text(min(ratios))}–{ratio_text(max(ratios))}",
        both(lambda one: one.server_cores / one.rate * 1e6),
        both(lambda one: one.client_cores / one.rate * 1e6),
    ]


async def measure(arguments: argparse.Namespace, folder: Path, lines: list[list[str]]) -> None:
    rows = select_rows(arguments)
    async with Stores(folder, arguments.keys) as stores:
        async with asyncio.TaskGroup() as group:
            for cluster in {(side.checkout, side.shards) for row in rows for side in (row.side, row.baseline)}:
                group.create_task(stores.start(*cluster))
        for workload, row in product(arguments.workload, rows):
            baseline = row.baseline
            if baseline.library == FASTEST:
                baseline = await fastest(stores, baseline, workload, arguments)
            sides = row.side, baseline
            samples: tuple[list[Sample], list[Sample]] = [], []
            for number in range(arguments.rounds):
                for at in (1, 0) if number % 2 else (0, 1):
                    samples[at].append(await stores.sample(sides[at], workload, arguments.seconds))
            title = row.baseline_title + ("" if baseline.shards else f", {baseline.library}")
            lines.append([row.title, title, workload, *figures(*samples)])
            print(" | ".join(lines[-1][:5]), file=sys.stderr)


def subset_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")).difference(choices):
            raise argparse.ArgumentTypeError(f"{min(unknown)!r} is not one of {', '.join(choices)}")
        return text.split(",")

    return parse


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__doc__, scale="full")
    libraries = [name for name, module in ETCD_MODULES.items() if find_spec(module)]
    for flag, choices in ("--rows", list(ROWS)), ("--workload", ["put", "get"]), ("--etcd-clients", libraries):
        parser.add_argument(flag, type=subset_of(choices), default=choices, help=f"[default: {','.join(choices)}]")
    parser.add_argument("--quick", dest="scale", action="store_const", const="quick", help="one round, 10,000 keys")
    parser.add_argument("--rounds", type=int, help="samples per side [default: 3]")
    parser.add_argument("--seconds", type=float, help="length of a sample [default: 1.2]")
    parser.add_argument("--against", type=Path, help="as the baseline, run the same load with this checkout's code")
    rounds, seconds, keys = SCALES[parser.parse_args().scale]
    parser.set_defaults(rounds=rounds, seconds=seconds, keys=keys)
    arguments = parser.parse_args()
    if arguments.rounds < 1 or not 0 < arguments.seconds < math.inf:
        parser.error("--rounds and --seconds must be positive")
    if arguments.against and not (arguments.against / "kvstore" / "__init__.py").exists():
        parser.error(f"{arguments.against} is not a checkout of kvstore")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    lines: list[list[str]] = []
    with data_folder(arguments.folder) as folder:
        print(describe(folder, arguments.scale, Rounds(rounds=arguments.rounds)))
        try:
            uvloop.run(measure(arguments, folder, lines))
        except GeneratorError as error:
            sys.exit(f"a sample failed: {error}")
        finally:  # a failed row does not discard the earlier ones
            print(f"\n{table(HEAD, lines)}")


if __name__ == "__main__":
    main()
