"""`python -m jepsen run`: attacks a cluster of real processes and judges what its clients saw."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import click
import orjson
import uvloop

from jepsen.real import namespaces, plots
from jepsen.real.namespaces import NetworkNamespace
from jepsen.real.nemeses import GROUPS, NEMESES
from jepsen.real.outcome import VERDICT_FILE, Options, Outcome
from jepsen.real.run import Run
from jepsen.real.run_report import INDEX_FILE
from jepsen.workloads import WORKLOADS

EXIT_CODES = {True: 0, False: 1, None: 2}
EXIT_INTERRUPTED = 128 + signal.SIGINT
EXIT_TERMINATED = 128 + signal.SIGTERM


class Names(click.ParamType[tuple[str, ...]]):
    """A list of names with commas; some stand for several."""

    name = "NAME[,NAME]"

    def __init__(self, known: tuple[str, ...], groups: dict[str, tuple[str, ...]]) -> None:
        self._known = known
        self._groups = groups

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, tuple):
            return value
        found: dict[str, None] = {}
        for name in str(value).split(","):
            if name not in self._known and name not in self._groups:
                self.fail(f"{name!r} is none of {', '.join((*self._known, *self._groups))}", param, context)
            found.update(dict.fromkeys(self._groups.get(name, (name,))))
        return tuple(found)


@click.command()
@click.option(
    "--workload", "workloads", type=Names(tuple(WORKLOADS), {"all": tuple(WORKLOADS)}), default="register",
    show_default=True, help=f"Of {', '.join(WORKLOADS)}; all.",
)  # fmt: skip
@click.option(
    "--nemesis", "nemeses", type=Names(tuple(NEMESES), dict(GROUPS)), default="kill,pause,partition",
    show_default=True, help=f"Of {', '.join(NEMESES)}; {', '.join(GROUPS)}.",
)  # fmt: skip
@click.option(
    "--first", type=Names(tuple(NEMESES), dict(GROUPS)), default="none", metavar="NAME[,NAME]",
    help="Nemeses that strike before the others.",
)  # fmt: skip
@click.option(
    "--after", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="DIR",
    help="An earlier run's folder: what that one had no time for goes first.",
)  # fmt: skip
@click.option("--time", "seconds", type=click.FloatRange(min=1), default=60.0, show_default=True, metavar="SECONDS")
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True)
@click.option("--seed", type=int, help="Of operations and faults; drawn and printed if not given.")
@click.option("--clients", type=click.IntRange(1, 200), help="Of each workload. [default: twice the nodes]")
@click.option(
    "--rate", type=click.FloatRange(0.1), default=60.0, show_default=True, help="Operations a second of each workload."
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder for histories, verdict, logs. [default: jepsen-runs/DATE-SEED]",
)
@click.option("--faults-at-once", type=click.IntRange(1, 8), default=2, show_default=True)
@click.option(
    "--net", type=click.Choice(["proxy", "netns"]), default="proxy", show_default=True,
    help="proxy: loopback, links are proxies of this process. netns: a network namespace for each node, real packets; "
    "needs root and iproute2.",
)  # fmt: skip
@click.option("--read-mode", type=click.Choice(["index", "lease"]), default="index", show_default=True)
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
) -> None:
    """Starts a cluster, attacks it while clients work, heals it, and judges what the clients saw.

    The last line of the output is JSON: {"valid": true|false|"unknown", "ops": N, "seconds": S}.
    Exit code: 0 valid, 1 not, 2 not known.
    """
    lacking = namespaces.lacking() if net == "netns" else None
    if lacking is not None:
        raise click.UsageError(f"--net netns can't be had: {lacking}; --net proxy needs nothing")
    first = (*first, *_left_by(after))
    seed = random.SystemRandom().randrange(1 << 32) if seed is None else seed
    folder = out or Path("jepsen-runs") / f"{datetime.now():%Y%m%d-%H%M%S}-{seed}"
    if folder.exists() and any(folder.iterdir()):
        raise click.UsageError(f"{folder} is not empty: an old run's data would be taken for this one's")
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
        flags=["--read-mode", read_mode],
    )
    click.echo(f"seed {seed}, {nodes} nodes, {seconds:.0f} s, report in {folder}")
    began = time.monotonic()
    try:
        outcome = uvloop.run(_run(options, _isolate(options)))
    except (KeyboardInterrupt, asyncio.CancelledError) as end:
        click.echo(f"interrupted; the histories so far are in {folder}, `python -m jepsen check` judges them")
        context.exit(EXIT_INTERRUPTED if isinstance(end, KeyboardInterrupt) else EXIT_TERMINATED)
    _explain(outcome)
    click.echo(f"the report is {folder / INDEX_FILE}")
    click.echo(orjson.dumps(outcome.summary(time.monotonic() - began)))
    context.exit(EXIT_CODES[outcome.valid])


def _left_by(folder: Path | None) -> list[str]:
    """The nemeses for which the run that has this folder had no time."""
    if folder is None:
        return []
    try:
        return list(orjson.loads((folder / VERDICT_FILE).read_bytes())["never_struck"])
    except (OSError, ValueError, KeyError) as error:
        raise click.UsageError(f"{folder} is no run that has ended: {error!r}") from None


def _isolate(options: Options) -> NetworkNamespace | None:
    """Into namespaces that end with this process and its nodes, so that nothing of the run is left however it ends."""
    try:
        if os.geteuid() == 0:
            namespaces.leave_mounts()
        return NetworkNamespace.leave() if options.net == "netns" else None
    except OSError as error:
        if options.net == "netns":
            raise click.UsageError(f"--net netns can't be had: {error}; --net proxy needs nothing") from None
        return None  # then nothing can be mounted either, and the nemeses that would say so


async def _run(options: Options, home: NetworkNamespace | None) -> Outcome:
    """SIGTERM ends it as Ctrl-C does: nodes are killed, histories are closed."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await Run(options, click.echo, home).run()


def _explain(outcome: Outcome) -> None:
    """The verdicts for a person."""
    for problem in outcome.problems:
        click.secho(f"PROBLEM  {problem}", fg="red")
    for name, judgement in outcome.judgements.items():
        word = {True: "valid", False: "INVALID", None: "unknown"}[judgement.valid]
        numbers = ", ".join(f"{what} {number}" for what, number in judgement.numbers.items())
        click.secho(f"{name:12} {word:8} {numbers}", fg={True: "green", False: "red", None: "yellow"}[judgement.valid])
        for line in judgement.lines[:10]:
            click.echo(f"    {line}")
    for line in strike_lines(outcome):
        click.echo(line)
    if not plots.available():
        click.echo(plots.LACKING)
    for outage in outcome.outages[:3]:
        click.echo(f"{outage.seconds:.1f} s without an answer: {', '.join(outage.faults) or 'without a fault'}")
    for name, lines in outcome.errors.items():
        click.echo(f"{len(lines)} lines in {name}.log tell of errors: {lines[0]}")


def strike_lines(outcome: Outcome) -> Iterator[str]:
    """A table: strikes by kind."""
    if not outcome.strikes:
        yield "faults: none"
        return
    yield f"{'fault':18} {'strikes':>7} {'seconds':>8} {'in vain':>8}"
    for name, one in sorted(outcome.strikes.items(), key=lambda item: (-item[1].struck, item[0])):
        yield f"{name:18} {one.struck:7} {one.seconds:8.1f} {one.in_vain or '':>8}"
    if outcome.never_struck:
        yield f"there was no time or no occasion for {', '.join(outcome.never_struck)}"
