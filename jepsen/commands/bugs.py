"""`python -m jepsen bugs`: plants known bugs one at a time and finds the first seed that exposes each."""

import sys
import time
from concurrent.futures import Executor, Future
from contextlib import suppress

import click
import msgspec

from jepsen.bugs import BUGS, hints
from jepsen.bugs.patch import StalePatch
from jepsen.bugs.search import Verdict, confirm, search, smallest
from jepsen.commands.options import EXIT_CODES, Names
from jepsen.processors import pool, processors
from jepsen.sim.plan import Excerpt


@click.command()
@click.option(
    "--only", type=Names(tuple(BUGS), {"all": tuple(BUGS)}), default="all", help="Bugs to plant, comma-separated."
)
@click.option("--seeds-max", type=click.IntRange(1), help="Seeds to try per bug.  [default: the bug's own limit]")
@click.option("--jobs", type=click.IntRange(1, 64), help="Worker processes.  [default: one per CPU]")
@click.option("--save", is_flag=True, help="Save the failing seeds for the tests.")
@click.option("--stale", is_flag=True, help="Replay the saved seeds first, and search only where they no longer work.")
@click.option(
    "--shrink-runs", type=click.IntRange(0), default=40, show_default=True,
    help="Runs to spend on shrinking each seed before saving it; 0 disables shrinking.",
)  # fmt: skip
@click.pass_context
def bugs(
    context: click.Context,
    only: tuple[str, ...],
    seeds_max: int | None,
    jobs: int | None,
    save: bool,
    stale: bool,
    shrink_runs: int,
) -> None:
    """Plant known bugs and find the first seed that exposes each.

    The last line of the output is JSON: {"valid": true|false, "bugs": N, "found": N, "seconds": S}. Exit code: 0 if
    every bug is found by a seed that passes without it, otherwise 1.
    """
    began = time.monotonic()
    click.echo(hints.HEAD)
    good: dict[str, Verdict] = {}
    jobs = jobs or processors()
    possible = tuple(name for name in only if not BUGS[name].lacking())
    for name in (name for name in only if name not in possible):
        click.echo(f"{name}: NOT RUN: {BUGS[name].lacking()}")
    with pool(jobs) as processes:
        confirmed = _confirmed(possible, processes) if stale else set()
        for name in (name for name in possible if name not in confirmed):
            try:
                verdict = search(
                    name,
                    range(1, (seeds_max or BUGS[name].seeds_max) + 1),
                    jobs=jobs,
                    pool=processes if jobs > 1 else None,
                    progress=lambda seed, name=name: _progress(f"{name}: {seed} seeds"),  # type: ignore[misc]
                )
            except StalePatch as error:
                click.echo(f"{name}: the bug cannot be planted: {error}")
                continue
            _progress("")
            click.echo(_row(verdict))
            click.echo(f"    {BUGS[name].says} Origin: {BUGS[name].seen}")
            if verdict.good:
                good[name] = verdict
                if save:
                    hints.save(verdict, None)
        if save:
            _save(list(good.values()), processes, shrink_runs)
    found = len(good) + len(confirmed)
    valid = found == len(only)
    report = {"valid": valid, "bugs": len(only), "found": found, "seconds": round(time.monotonic() - began, 3)}
    click.echo(msgspec.json.encode(report))
    context.exit(EXIT_CODES[valid])


def _confirmed(names: tuple[str, ...], processes: Executor) -> set[str]:
    """The bugs that their saved seeds still expose."""
    saved = hints.load()
    replays = {
        name: processes.submit(confirm, name, saved[name].seed, saved[name].excerpt) for name in names if name in saved
    }
    confirmed = set()
    for name, replay in replays.items():
        _progress(f"replaying {name}")
        with suppress(StalePatch):  # the search reports it
            if (verdict := replay.result()) is not None and verdict.good:
                confirmed.add(name)
    return confirmed


def _save(verdicts: list[Verdict], processes: Executor, shrink_runs: int) -> None:
    """Shrink the saved seeds."""
    small: dict[str, Future[Excerpt | None]] = {}
    for verdict in verdicts if shrink_runs else ():
        assert verdict.found is not None
        small[verdict.name] = processes.submit(smallest, verdict.name, verdict.found.seed, shrink_runs)
    for verdict in verdicts:
        _progress(f"shrinking {verdict.name}")
        hints.save(verdict, small[verdict.name].result() if shrink_runs else None)
    _progress("")


def _row(verdict: Verdict) -> str:
    bug = BUGS[verdict.name]
    if verdict.found is None:
        return hints.row(bug, f"NOT FOUND in {verdict.seeds}", verdict.operations, verdict.wall_seconds)
    row = hints.row(bug, str(verdict.found.seed), verdict.operations, verdict.wall_seconds, by=verdict.found.kind)
    if verdict.clean is not None and verdict.clean.why:
        row += f"\n    without the bug seed {verdict.found.seed} fails too: {verdict.clean.why}"
    return row if verdict.good else f"{row}\n    {verdict.found.why}"


def _progress(text: str) -> None:
    if sys.stderr.isatty():
        click.echo(f"\r{text:60}\r", nl=False, err=True)
