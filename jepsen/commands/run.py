"""`python -m jepsen run`: injects faults into real processes and checks the clients' histories."""

import asyncio
import os
import random
import signal
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import click
import msgspec
import uvloop

from jepsen.commands.options import EXIT_CODES, Names, fault_help, permanent_option
from jepsen.real import namespaces, plots
from jepsen.real.namespaces import NetworkNamespace
from jepsen.real.nemeses import GROUPS, NEMESES
from jepsen.real.outcome import VERDICT_FILE, Options, Outcome
from jepsen.real.run import Run
from jepsen.real.run_report import INDEX_FILE
from jepsen.workloads import RUNNABLE, WORKLOADS

EXIT_INTERRUPTED = 128 + signal.SIGINT
EXIT_TERMINATED = 128 + signal.SIGTERM


@click.command(epilog=fault_help("real"))
@click.option(
    "--workload", "workloads", type=Names(tuple(WORKLOADS), {"all": RUNNABLE}), default="register",
    show_default=True, help=f"Workloads to run: {', '.join(WORKLOADS)}, or all.",
)  # fmt: skip
@click.option(
    "--nemesis", "nemeses", type=Names(tuple(NEMESES), dict(GROUPS)), default="kill,pause,partition",
    show_default=True, help="Faults or groups to inject, listed below.",
)  # fmt: skip
@permanent_option("real")
@click.option(
    "--first", type=Names(tuple(NEMESES), dict(GROUPS)), default="none", metavar="NAME[,NAME]",
    help="Faults to inject before the others.",
)  # fmt: skip
@click.option(
    "--after", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="DIR",
    help="Directory of an earlier run. Faults that it never injected go first.",
)  # fmt: skip
@click.option(
    "--time",
    "seconds",
    type=click.FloatRange(min=1),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="Length of the fault phase.",
)
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Cluster size.")
@click.option("--seed", type=int, help="Seed for operations and faults.  [default: random]")
@click.option("--clients", type=click.IntRange(1, 200), help="Clients per workload.  [default: twice the node count]")
@click.option(
    "--rate", type=click.FloatRange(0.1), default=60.0, show_default=True, help="Operations per second per workload."
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for histories, reports and logs.  [default: jepsen-runs/DATE-SEED]",
)
@click.option(
    "--faults-at-once", type=click.IntRange(1, 8), default=2, show_default=True, help="Maximum concurrent faults."
)
@click.option(
    "--net", type=click.Choice(["proxy", "netns"]), default="proxy", show_default=True,
    help="proxy: connect the nodes through loopback proxies. netns: give each node a network namespace and disturb "
    "real packets (needs root and iproute2).",
)  # fmt: skip
@click.option(
    "--read-mode",
    type=click.Choice(["index", "lease"]),
    default="index",
    show_default=True,
    help="Confirm reads with ReadIndex or with the leader lease.",
)
@click.option("--secure", is_flag=True, help="Run with a cluster secret, TLS and authentication.")
@click.pass_context
def run(
    context: click.Context,
    workloads: tuple[str, ...],
    nemeses: tuple[str, ...],
    seconds: float,
    nodes: int,
    seed: int | None,
    clients: int | None,
    rate: float,
    faults_at_once: int,
    first: tuple[str, ...],
    after: Path | None,
    out: Path | None,
    net: str,
    read_mode: str,
    secure: bool,
    permanent: tuple[str, ...],
) -> None:
    """Inject faults into a real cluster and check its histories.

    The last line of the output is JSON: {"valid": true|false|"unknown", "ops": N, "seconds": S}.
    Exit code: 0 valid, 1 invalid, 2 unknown.
    """
    lacking = namespaces.lacking() if net == "netns" else None
    if lacking is not None:
        raise click.UsageError(f"--net netns is unavailable: {lacking}; use --net proxy")
    if permanent and nodes < 3:
        raise click.UsageError("--permanent needs at least three nodes")
    first = (*first, *_left_by(after))
    seed = random.SystemRandom().randrange(1 << 32) if seed is None else seed
    folder = out or Path("jepsen-runs") / f"{datetime.now():%Y%m%d-%H%M%S}-{seed}"
    if folder.exists() and any(folder.iterdir()):
        raise click.UsageError(f"{folder} is not empty; choose a new or empty directory with --out")
    folder.mkdir(parents=True, exist_ok=True)
    options = Options(
        workloads=workloads,
        nemeses=nemeses,
        seconds=seconds,
        nodes=nodes,
        seed=seed,
        out=folder,
        clients=clients or 2 * nodes,
        rate=rate,
        faults_at_once=faults_at_once,
        first=first,
        net=net,
        secure=secure,
        permanent=permanent,
        flags=["--read-mode", read_mode],
    )
    click.echo(f"seed {seed}, {nodes} nodes, {seconds:.0f} s, report in {folder}")
    began = time.monotonic()
    try:
        outcome = uvloop.run(_run(options, _isolate(options)))
    except (KeyboardInterrupt, asyncio.CancelledError) as end:
        click.echo(f"interrupted; check the partial histories in {folder} with `python -m jepsen check`")
        context.exit(EXIT_INTERRUPTED if isinstance(end, KeyboardInterrupt) else EXIT_TERMINATED)
    _explain(outcome)
    click.echo(f"report: {folder / INDEX_FILE}")
    click.echo(msgspec.json.encode(outcome.summary(time.monotonic() - began)))
    context.exit(EXIT_CODES[outcome.valid])


def _left_by(folder: Path | None) -> list[str]:
    """Return the faults that the run in `folder` never injected."""
    if folder is None:
        return []
    try:
        return list(msgspec.json.decode((folder / VERDICT_FILE).read_bytes())["never_struck"])
    except (OSError, ValueError, KeyError) as error:
        raise click.UsageError(f"{folder} does not contain a finished run: {error!r}") from None


def _isolate(options: Options) -> NetworkNamespace | None:
    """Enter namespaces that the kernel removes when this process and its nodes exit."""
    try:
        if os.geteuid() == 0:
            namespaces.leave_mounts()
        return NetworkNamespace.leave() if options.net == "netns" else None
    except OSError as error:
        if options.net == "netns":
            raise click.UsageError(f"--net netns is unavailable: {error}; use --net proxy") from None
        return None  # mounting will fail too, which the nemeses that need it report


async def _run(options: Options, home: NetworkNamespace | None) -> Outcome:
    """Run the test. SIGTERM acts like Ctrl-C: nodes are killed and histories are closed."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await Run(options, click.echo, home).run()


def _explain(outcome: Outcome) -> None:
    """Print the results."""
    for problem in outcome.problems:
        click.secho(f"PROBLEM  {problem}", fg="red")
    for name, judgement in outcome.judgements.items():
        word = {True: "valid", False: "INVALID", None: "unknown"}[judgement.valid]
        numbers = ", ".join(f"{what} {number}" for what, number in judgement.numbers.items())
        click.secho(f"{name:12} {word:8} {numbers}", fg={True: "green", False: "red", None: "yellow"}[judgement.valid])
        for line in judgement.lines[:10]:
            click.echo(f"    {line}")
    for line in fault_lines(outcome):
        click.echo(line)
    if not plots.available():
        click.echo(plots.LACKING)
    for outage in outcome.outages[:3]:
        click.echo(f"unavailable for {outage.seconds:.1f} s: {', '.join(outage.faults) or 'without a fault'}")
    for name, lines in outcome.errors.items():
        click.echo(f"{len(lines)} error lines in {name}.log, starting with: {lines[0]}")


def fault_lines(outcome: Outcome) -> Iterator[str]:
    """Format the table of injections per fault."""
    if not outcome.strikes:
        yield "faults: none"
        return
    yield f"{'fault':18} {'injected':>8} {'seconds':>8} {'no-ops':>8}"
    for name, one in sorted(outcome.strikes.items(), key=lambda item: (-item[1].struck, item[0])):
        yield f"{name:18} {one.struck:8} {one.seconds:8.1f} {one.in_vain or '':>8}"
    if outcome.never_struck:
        yield f"never injected (no time or opportunity): {', '.join(outcome.never_struck)}"
