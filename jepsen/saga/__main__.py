"""`python -m jepsen.saga`. The last line is a JSON report, and the exit code is 0 only if it is valid."""

import asyncio
import json
import secrets
import shutil
import tempfile
from pathlib import Path

import click

from jepsen.commands import CONTEXT
from jepsen.saga.processes import run

VIOLATIONS_SHOWN = 20


@click.command(context_settings=CONTEXT)
@click.argument("example", type=click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path))
@click.option("--runs", type=click.IntRange(1, 1_000_000), default=10_000, show_default=True, help="Orders to place.")
@click.option("--seed", type=int, default=lambda: secrets.randbelow(10**6), help="Seeds the faults; timing varies.")
def saga(example: Path, runs: int, seed: int) -> None:
    """Run the order saga on three nodes and three workers while they are killed and paused and shards split.

    EXAMPLE is the path of examples/saga.py. Every order must reach its expected outcome, each transactional effect
    must happen once, and no completed step may run again. Other runs, which are cancelled, fail and continue as new,
    must never exceed their concurrency and rate limits or leak a slot. Purchases meet a buggy release, slow steps,
    repeated cancellations, failing refunds and forks: each must be paid and shipped, wholly undone, or paused.
    """
    folder = Path(tempfile.mkdtemp(prefix="kvstore-saga-"))
    click.echo(f"{runs} orders, seed {seed}. Data and logs are in {folder}, which is kept unless the check passes.")
    report = asyncio.run(run(example, folder, runs=runs, seed=seed, say=click.echo))
    violations = report.pop("violations")
    for violation in violations[:VIOLATIONS_SHOWN]:
        click.echo(violation)
    click.echo(json.dumps({"valid": not violations, "violations": len(violations), **report}))
    if violations:
        raise SystemExit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    saga()
