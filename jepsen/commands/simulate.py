"""`python -m jepsen simulate`: runs seeds on virtual time, then shrinks and saves those that fail."""

import re
import time
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

import click
import msgspec

from jepsen.commands.options import EXIT_CODES, Names, fault_help, permanent_option
from jepsen.processors import pool, processors
from jepsen.sim import plan, swarm
from jepsen.sim.faults import FAULTS, GROUPS, SECONDS
from jepsen.sim.plan import Plan
from jepsen.sim.shrink import Shrinker
from jepsen.sim.simulation import Result, run_plan
from jepsen.sim.workloads import SIMULATED
from jepsen.workloads import RUNNABLE, WORKLOADS

KEPT = Path("jepsen-runs") / "simulated"
PROGRESS_SECONDS = 10.0
AHEAD = 4
"""Seeds queued per worker."""


class Seeds(click.ParamType[range]):
    """An inclusive range A..B, or a single number."""

    name = "A..B"

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> range:
        if isinstance(value, range):
            return value
        shape = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", str(value))
        if shape is None:
            self.fail(f"expected a number or a range A..B, not {value!r}", param, context)
        first, last = int(shape[1]), int(shape[2] or shape[1])
        if first > last:
            self.fail(f"the range {value} is empty", param, context)
        return range(first, last + 1)


@click.command(epilog=fault_help("sim"))
@click.option("--seeds", type=Seeds(), help="An inclusive range of seeds, or a single seed.")
@click.option("--replay", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Replay a saved plan.")
@click.option(
    "--workload", "workloads", type=Names(tuple(WORKLOADS), {"all": RUNNABLE}), default="all",
    show_default=True, help=f"Each seed picks one of these workloads: {', '.join(WORKLOADS)}, or all.",
)  # fmt: skip
@click.option(
    "--nemesis", "nemeses", type=Names(tuple(FAULTS), GROUPS), default="all", show_default=True,
    help="Faults or groups, listed below. Each seed picks a subset, and one fault of the group copies.",
)  # fmt: skip
@permanent_option("sim")
@click.option("--jobs", type=click.IntRange(1, 64), help="Worker processes.  [default: one per CPU]")
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the plans and histories of failing seeds.  [default: jepsen-runs/simulated]",
)
@click.option("--keep", is_flag=True, help="Also save passing seeds (needs --out).")
@click.option(
    "--shrink-seconds", type=click.FloatRange(0.0), default=60.0, show_default=True,
    help="Time to spend on shrinking each failing seed; 0 disables shrinking.",
)  # fmt: skip
@click.pass_context
def simulate(
    context: click.Context,
    seeds: range | None,
    replay: Path | None,
    workloads: tuple[str, ...],
    nemeses: tuple[str, ...],
    jobs: int | None,
    out: Path | None,
    keep: bool,
    shrink_seconds: float,
    permanent: tuple[str, ...],
) -> None:
    """Simulate a cluster on virtual time, once per seed.

    The last line of the output is JSON: {"valid": true|false|"unknown", "seeds": N, "ops": N, "seconds": S}.
    Exit code: 0 valid, 1 invalid, 2 unknown.
    """
    if (seeds is None) == (replay is None):
        raise click.UsageError("specify either --seeds A..B or --replay FILE")
    results: Generator[Result]
    if replay is not None:
        results, shrink_seconds = (run_plan(one) for one in (_read(replay),)), 0.0
    else:
        assert seeds is not None
        run = partial(run_seed, workloads=workloads, nemeses=nemeses, permanent=permanent)
        results = _results(seeds, run, jobs or processors())
    began = last_report = time.monotonic()
    total = Total()
    with closing(results):
        for result in results:
            total.add(result)
            if result.unrecovered is not None:
                click.echo(f"seed {result.seed} did not recover from its rollback unaided: {result.unrecovered}")
            if result.valid is not True:
                _report_failure(result)
                smallest = _smaller(result, shrink_seconds)
                if out is not None or replay is None:
                    _keep(smallest, out or KEPT, announce=True)
            elif out is not None and keep:
                _keep(result, out, announce=False)
            if time.monotonic() - last_report > PROGRESS_SECONDS:
                last_report = time.monotonic()
                click.echo(f"{last_report - began:5.0f} s  {total.text()}")
    spent = time.monotonic() - began
    click.echo(f"{total.text()}; {total.speed(spent)}")
    valid = total.valid
    report = {
        "valid": "unknown" if valid is None else valid,
        "seeds": total.seeds,
        "ops": total.operations,
        "seconds": round(spent, 3),
    }
    click.echo(msgspec.json.encode(report))
    context.exit(EXIT_CODES[valid])


def _read(file: Path) -> Plan:
    try:
        return Plan.decode(file.read_bytes())
    except ValueError as error:
        raise click.UsageError(f"{file}: {error}") from None


class Total:
    """Totals over all seeds so far."""

    def __init__(self) -> None:
        self.seeds = 0
        self.operations = 0
        self.faults: Counter[str] = Counter()
        self.virtual = 0.0  # seconds
        self.processor = 0.0  # CPU seconds
        self.bad = 0
        self.unknown = 0
        self.compared = 0
        self.unrecovered = 0

    def add(self, result: Result) -> None:
        self.seeds += 1
        self.operations += result.operations
        self.faults.update(result.faults)
        self.virtual += result.seconds
        self.processor += result.processor_seconds
        self.bad += result.valid is False
        self.unknown += result.valid is None
        self.compared += result.states + result.digests
        self.unrecovered += result.unrecovered is not None

    @property
    def valid(self) -> bool | None:
        return False if self.bad else None if self.unknown else True

    def text(self) -> str:
        return (
            f"{self.seeds} seeds, {self.bad} failed, {self.unknown} unknown; {self.operations} operations, "
            f"{self.faults.total()} faults, {self.compared} states compared, {self.virtual:.0f} simulated seconds"
            + (f"; {self.unrecovered} did not recover from a rollback unaided" if self.unrecovered else "")
        )

    def speed(self, spent: float) -> str:
        """Describe the simulation speed, given the elapsed wall-clock seconds."""
        return (
            f"{self.virtual / max(spent, 1e-09):.0f} times real time, "
            f"{self.virtual / max(self.processor, 1e-09):.0f} times CPU time"
        )


def plan_of(seed: int, workloads: Sequence[str], nemeses: Sequence[str], permanent: Sequence[str] = ()) -> Plan:
    return plan.draw(replace(swarm.draw(seed, workloads, nemeses), permanent=tuple(permanent)), SIMULATED, SECONDS)


def run_seed(seed: int, workloads: Sequence[str], nemeses: Sequence[str], permanent: Sequence[str] = ()) -> Result:
    return run_plan(plan_of(seed, workloads, nemeses, permanent))


def _results(seeds: range, run: Callable[[int], Result], jobs: int) -> Generator[Result]:
    """Run the seeds and yield their results in seed order."""
    jobs = min(jobs, len(seeds))
    if jobs == 1:
        yield from map(run, seeds)
        return
    with pool(jobs) as processes:
        left = iter(seeds)
        waiting = [processes.submit(run, seed) for seed in islice(left, jobs * AHEAD)]
        while waiting:
            yield waiting.pop(0).result()
            waiting += [processes.submit(run, seed) for seed in islice(left, 1)]


def _report_failure(result: Result) -> None:
    verdict = "is not valid" if result.valid is False else "has an unknown verdict"
    swarm = result.plan.swarm
    click.echo(f"SEED {result.seed} {verdict}: {swarm.text()}")
    for problem in result.problems:
        click.echo(f"    {problem}")
    permanent = f"--permanent {','.join(swarm.permanent)} " if swarm.permanent else ""
    click.echo(
        f"    replay: python -m jepsen simulate --seeds {result.seed} --workload {','.join(swarm.of_workloads)} "
        f"--nemesis {','.join(swarm.of_nemeses) or 'none'} {permanent}--out DIR"
    )


def _smaller(result: Result, seconds_max: float) -> Result:
    if result.valid is None or not seconds_max:
        return result
    shrunk = Shrinker(result, run_plan, seconds_max=seconds_max).shrink()
    click.echo(f"    shrunk: {shrunk.text}")
    if shrunk.result.problems[0] != result.problems[0]:
        click.echo(f"    {shrunk.result.problems[0]}")
    return shrunk.result


def _keep(result: Result, out: Path, *, announce: bool) -> None:
    out.mkdir(parents=True, exist_ok=True)
    for name, history in result.histories.items():
        (out / f"seed-{result.seed}-{name}.jsonl").write_bytes(history)
    file = out / f"seed-{result.seed}.plan.json"
    file.write_bytes(result.plan.encode(problems=result.problems, size=result.plan.size))
    if announce:
        click.echo(f"    saved: python -m jepsen simulate --replay {file}")
