"""`kvctl bench`: preload keys, warm up, measure, then delete the keys.

Invariant: the JSON output keeps the public fields ops_per_second, errors and latency_ms.
Invariant: only keys under `kvctl-bench/` are modified, and they are deleted at the end unless --keep is given.
"""

import asyncio
import contextlib
import itertools
import sys
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.errors import KVError
from kvstore.base.limits import VALUE_BYTES_MAX
from kvstore.cli.benchmark.generator import TICK_SECONDS, Generator, Setup, first_error
from kvstore.cli.benchmark.histogram import Histogram
from kvstore.cli.benchmark.load import Tally
from kvstore.cli.benchmark.processes import ChildGenerator, child_generators
from kvstore.cli.benchmark.workloads import KEY_PREFIX, KIND_NAMES, WORKLOADS, key_of
from kvstore.cli.progress import ProgressLine
from kvstore.cli.render import error_console, note, print_json, print_table
from kvstore.cli.target import NumberRange, Target, kvctl_command
from kvstore.remote import failure

if TYPE_CHECKING:
    from kvstore.client import Client

PROCESSES_MAX = 256  # each takes a core and some tens of MiB
REMOVERS = 8  # each delete-range removes 1,000 keys per round trip, so run several
TABLE_FIGURES = ("p50", "p90", "p99", "p99_9", "max")
PERCENTILES = (("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99_9", 99.9))


Generators = Sequence[Generator | ChildGenerator]


@click.command(
    epilog="\b\nWorkloads:\n"
    + "\n".join(f"  {workload.name:<8} {workload.about} ({workload.distribution})" for workload in WORKLOADS.values())
    + "\n\n\b\nExamples:\n"
    "  kvctl bench --workload put --clients 256 --duration 10\n"
    "  kvctl bench --workload get --clients 1024 --processes 4\n"
    "  kvctl bench --workload ycsb-a --keys 1000000 --value-size 1024 -o json",
)
@click.option(
    "--workload",
    type=click.Choice(list(WORKLOADS)),
    default="mixed",
    show_default=True,
    help="Operation mix; see below.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 100_000),
    default=64,
    show_default=True,
    help="Number of concurrent callers, each with one operation in flight.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, PROCESSES_MAX),
    default=1,
    show_default=True,
    metavar="N",
    help="Divide the callers among this many processes. One process uses at most one core.",
)
@click.option(
    "--duration",
    type=NumberRange(min=0.1),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to measure.",
)
@click.option(
    "--warmup",
    type=NumberRange(min=0),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to run before measuring.",
)
@click.option(
    "--value-size",
    type=click.IntRange(0, VALUE_BYTES_MAX),
    default=100,
    show_default=True,
    metavar="BYTES",
    help="Size of each value.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, 100_000_000),
    default=100_000,
    show_default=True,
    metavar="N",
    help="Number of distinct keys.",
)
@click.option(
    "--distribution",
    type=click.Choice(["uniform", "zipfian", "latest"]),
    help="Key distribution. [depends on the workload]",
)
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
@click.option("--load/--no-load", default=True, help="Preload the keys if the workload reads them. [--load]")
@click.option("--keep", is_flag=True, help="Do not delete the benchmark keys afterwards.")
@kvctl_command
async def bench(
    target: Target, workload: str, distribution: str | None, load: bool, keep: bool, **numbers: Any
) -> None:
    """Measure throughput and latency.

    Errors are counted in the report. Exits with 1 if no operation succeeded, or the keys could not be deleted.
    """
    chosen = WORKLOADS[workload]
    setup = Setup(workload=workload, distribution=distribution or chosen.distribution, **numbers)
    if setup.processes > setup.clients:
        raise click.UsageError("--processes cannot exceed --clients, which counts the callers of all processes")
    if setup.processes > 1:
        target = target.for_children()
    async with target.client() as client:
        try:
            async with _generators(target, client, setup) as generators:
                if load and chosen.needs_data:
                    await _load_keys(generators, setup)
                tally = await _measure(generators, setup)
        finally:
            is_clean = keep or await _remove_keys(client, setup)
    if target.json:
        print_json(report(setup, tally))
    else:
        _print_report(setup, tally)
    if not (tally.operations and is_clean):
        sys.exit(failure.FAILED)


@contextlib.asynccontextmanager
async def _generators(target: Target, client: Client, setup: Setup) -> AsyncIterator[Generators]:
    if setup.processes > 1:
        async with child_generators(target, setup) as children:
            yield children
        return
    generator = Generator(client, setup)
    try:
        yield [generator]
    finally:
        await generator.stop()


async def _together[T](calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    with first_error():
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(call) for call in calls]
    return [task.result() for task in tasks]


async def _load_keys(generators: Generators, setup: Setup) -> None:
    loaded = 0
    with ProgressLine("loading", total_keys=setup.keys) as progress:
        while loaded < setup.keys:
            before, loaded = loaded, sum(await _together(one.preload() for one in generators))
            progress.advance(keys=loaded - before, position=0)


async def _remove_keys(client: Client, setup: Setup) -> bool:
    """Delete the preloaded range in parallel, then any keys inserted after it. Returns whether all are gone."""
    if sys.stderr.isatty():
        note("removing the keys ...")
    bounds = [key_of(setup.keys * part // REMOVERS) for part in range(REMOVERS + 1)]
    by_hand = f"remove them with kvctl delete-range --prefix {KEY_PREFIX.decode()}"
    try:
        await _together(client.delete_range(start, end) for start, end in itertools.pairwise(bounds))
        await client.delete_range(prefix=KEY_PREFIX)
    except KVError as error:
        note(f"kvctl: benchmark keys were not deleted: {error.message}; {by_hand}")
        return False
    except asyncio.CancelledError:
        note(f"kvctl: benchmark keys were not deleted; {by_hand}")
        raise
    return True


async def _measure(generators: Generators, setup: Setup) -> Tally:
    """Run the load and return the counts, excluding the warm-up."""

    async def interval(seconds: float, live: Live | None) -> Tally:
        end = time.perf_counter() + seconds
        while (left := end - time.perf_counter()) > 0:
            so_far = await _together(one.observe(min(left, TICK_SECONDS)) for one in generators)
            if live and time.perf_counter() < end:
                live.show(Tally.merged(so_far))
        return Tally.merged(await _together(one.begin_interval() for one in generators))

    await _together(one.start() for one in generators)
    await interval(setup.warmup, None)
    with contextlib.closing(Live(setup)) if sys.stderr.isatty() else contextlib.nullcontext() as live:
        return await interval(setup.duration, live)


class Live:
    """One line, redrawn: the rate and the percentiles of the last tick."""

    def __init__(self, setup: Setup) -> None:
        from rich.live import Live as RichLive

        self._setup = setup
        self._before = Histogram()
        self._before_at = time.perf_counter()
        self._live = RichLive(console=error_console(), auto_refresh=False, transient=True)
        self._live.start()

    def show(self, tally: Tally) -> None:
        whole, now = tally.together(), time.perf_counter()
        tick = Histogram()
        tick.counts = [new - old for new, old in zip(whole.counts, self._before.counts, strict=True)]
        tick.count, tick.maximum = whole.count - self._before.count, whole.maximum
        rate = tick.count / max(now - self._before_at, 1e-9)
        errors = sum(tally.errors.values())
        self._live.update(
            f"{self._setup.workload}  {tally.seconds:4.0f} / {self._setup.duration:.0f} s   "
            f"[bold]{rate:>9,.0f}[/] ops/s   "
            f"p50 {tick.percentile(50) / 1e6:.2f} ms   p99 {tick.percentile(99) / 1e6:.2f} ms   errors {errors}",
            refresh=True,
        )
        self._before, self._before_at = whole, now

    def close(self) -> None:
        self._live.stop()


def latency_json(histogram: Histogram) -> dict[str, float]:
    """Milliseconds."""
    figures = {name: histogram.percentile(percent) / 1e6 for name, percent in PERCENTILES}
    figures |= {"max": histogram.maximum / 1e6, "mean": histogram.mean() / 1e6}
    return {name: round(figure, 4) for name, figure in figures.items()}


def report(setup: Setup, tally: Tally) -> dict[str, Any]:
    """Build the JSON report."""
    kinds = {KIND_NAMES[kind]: histogram for kind, histogram in tally.latencies.items() if histogram.count}
    return {
        **asdict(setup),
        "seconds": round(tally.seconds, 3),
        "operations": tally.operations,
        "ops_per_second": round(tally.operations / tally.seconds, 1),
        "errors": sum(tally.errors.values()),
        "errors_by_code": dict(sorted(tally.errors.items())),
        "latency_ms": latency_json(tally.together()),
        "by_operation": {
            name: {
                "operations": histogram.count,
                "ops_per_second": round(histogram.count / tally.seconds, 1),
                "latency_ms": latency_json(histogram),
            }
            for name, histogram in kinds.items()
        },
    }


def _print_report(setup: Setup, tally: Tally) -> None:
    figures = report(setup, tally)
    where = f" in {setup.processes} processes" if setup.processes > 1 else ""
    click.echo(
        f"{setup.workload}: {setup.clients} callers{where}, {setup.keys:,} keys ({setup.distribution}), "
        f"values of {setup.value_size} bytes, {tally.seconds:.1f} s"
    )
    click.echo(f"{figures['ops_per_second']:,.0f} operations a second, {figures['errors']} errors")
    for code, count in figures["errors_by_code"].items():
        click.echo(f"  {code}: {count}")
    click.echo("")
    rows = [(name, part["operations"], part["latency_ms"]) for name, part in figures["by_operation"].items()]
    if len(rows) > 1:
        rows.append(("all", figures["operations"], figures["latency_ms"]))
    print_table(
        ("OPERATION", ">COUNT", ">P50 ms", ">P90 ms", ">P99 ms", ">P99.9 ms", ">MAX ms"),
        [(name, count, *(latency[figure] for figure in TABLE_FIGURES)) for name, count, latency in rows],
        empty="no operation succeeded",
    )
