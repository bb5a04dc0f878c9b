"""`python -m jepsen damage`: damages one node's files at a time, and checks the answers, the copies and the repair."""

import asyncio
import random
import signal
import subprocess
import time
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import click
import msgspec
import uvloop

import kvstore
from jepsen.commands.options import EXIT_CODES, Names
from jepsen.damage.blocks import Kind
from jepsen.damage.campaign import RESULTS_FILE, Campaign, Options, tables
from jepsen.damage.cluster import FIRST_START_FLAG, SCRUB_FLAG, Program
from jepsen.damage.copy_plans import CopyPlan, Fault
from jepsen.damage.inject import File
from jepsen.damage.rounds import Result
from jepsen.processors import processors
from jepsen.real import disk, namespaces

CLUSTERS_PER_PROCESSOR = 2  # a round waits for much of its time
JOBS_MAX = 16  # one process checks them all
FAULTS = tuple(one.value for one in Fault)


@click.command()
@click.option("--count", type=click.IntRange(1), default=100, show_default=True, help="Rounds, each with one damage.")
@click.option("--first", type=click.IntRange(1), default=1, show_default=True, help="Number of the first round.")
@click.option("--seed", type=int, help="Seed for the data, the damages and the follow-ups.  [default: random]")
@click.option(
    "--file", "files", type=click.Choice([one.value for one in File]), multiple=True,
    help="Damage only this file. Repeatable.",
)  # fmt: skip
@click.option("--page", type=click.Choice([one.value for one in Kind]), help="Damage this kind, if the file has one.")
@click.option(
    "--fault", "faults", type=Names(FAULTS, {"copies": FAULTS, "none": ()}), default="none",
    help=f"Damage no page, but inject one of these per round: {', '.join(FAULTS)}; or copies, for all of them.",
)  # fmt: skip
@click.option("--jobs", type=click.IntRange(1, JOBS_MAX), help="Clusters at a time.  [default: two per CPU]")
@click.option(
    "--checkout", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path), metavar="DIR",
    help="Source tree of the kvstore to test.  [default: the one that is imported]",
)  # fmt: skip
@click.option(
    "--scrub-seconds", type=click.FloatRange(0), default=0.5, show_default=True, metavar="SECONDS",
    help="The damaged node's setting of that name. With 0, reads and consistency checks must find the damage.",
)  # fmt: skip
@click.option(
    "--patience", type=click.FloatRange(1), default=60.0, show_default=True, metavar="SECONDS",
    help="How long an answer or a repair may take.",
)  # fmt: skip
@click.option(
    "--out", type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the results, and the logs and files of failures.  [default: jepsen-runs/DATE-damage-SEED]",
)  # fmt: skip
@click.pass_context
def damage(
    context: click.Context,
    count: int,
    first: int,
    seed: int | None,
    files: tuple[str, ...],
    page: str | None,
    faults: tuple[str, ...],
    jobs: int | None,
    checkout: Path | None,
    scrub_seconds: float,
    patience: float,
    out: Path | None,
) -> None:
    """Damage the files of real three-node clusters, one block per round, or roll back, copy and empty them.

    The clusters keep their data in $TMPDIR. The last line of the output is JSON:
    {"valid": true|false, "rounds": N, "failed": [ROUND, ...], "seconds": S}. Exit code: 0 valid, 1 invalid.
    """
    if faults and (files or page):
        raise click.UsageError("--file and --page choose a damage, so they do not go with --fault")
    if Fault.POWER_CUT in faults:
        if why := disk.lacking():
            raise click.UsageError(f"{why}; leave {Fault.POWER_CUT} out of --fault")
        namespaces.leave_mounts()  # so that no disk stays mounted if this process is killed
    seed = random.SystemRandom().randrange(1 << 32) if seed is None else seed
    program = _program(checkout or Path(kvstore.__file__).parent.parent, scrub_seconds)
    folder = out or Path("jepsen-runs") / f"{datetime.now():%Y%m%d-%H%M%S}-damage-{seed}"
    if folder.exists() and any(folder.iterdir()):
        raise click.UsageError(f"{folder} is not empty; choose a new or empty directory with --out")
    folder.mkdir(parents=True, exist_ok=True)
    jobs = jobs or min(CLUSTERS_PER_PROCESSOR * processors(), JOBS_MAX)
    chosen, kind = tuple(map(File, files or File)), Kind(page) if page else None
    options = Options(
        program, seed, range(first, first + count), chosen, kind, jobs, patience, folder, tuple(map(Fault, faults))
    )
    campaign = Campaign(options, _print)
    click.echo(f"seed {seed}, {count} rounds on {program.root}, results in {folder / RESULTS_FILE}")
    began = time.monotonic()
    try:
        uvloop.run(_run(campaign))
    except (KeyboardInterrupt, asyncio.CancelledError) as end:
        click.echo(f"interrupted after {len(campaign.results)} rounds")
        context.exit(128 + (signal.SIGINT if isinstance(end, KeyboardInterrupt) else signal.SIGTERM))
    click.echo("\n".join(["", *tables(campaign.results)]))
    failed = [result.number for result in campaign.failures]
    if failed:
        again = f"--seed {seed} --first N --count 1" + (f" --fault {','.join(faults)}" if faults else "")
        click.echo(f"logs and files are in {folder}/round-N; to repeat a plan: {again}")
    seconds = round(time.monotonic() - began, 1)
    click.echo(msgspec.json.encode({"valid": not failed, "rounds": count, "failed": failed, "seconds": seconds}))
    context.exit(EXIT_CODES[not failed])


def _program(root: Path, scrub_seconds: float) -> Program:
    program = Program(root, scrub_seconds)
    if not (root / "kvstore" / "__init__.py").exists():
        raise click.UsageError(f"{root} has no kvstore package")
    try:
        flags = program.help()
    except subprocess.CalledProcessError:
        raise click.UsageError(f"the kvstore in {root} does not run") from None
    if SCRUB_FLAG not in flags:
        click.echo("this release has no scrub")
        program = replace(program, scrub_seconds=0)
    return replace(program, remembers_first_start=FIRST_START_FLAG in flags)


async def _run(campaign: Campaign) -> None:
    """SIGTERM ends it as Ctrl-C does."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    await campaign.run()


def _print(result: Result) -> None:
    plan = result.plan
    if isinstance(plan, CopyPlan):
        what = f"{plan.fault} {result.detail}".rstrip()
    else:
        role = "leader" if plan.leads else "follower"
        what = f"{result.damage or 'no damage'}; {plan.state} {role}, then {plan.follow_up}"
    line = f"{result.number:5} {result.seconds:5.1f} s  {result.outcome:16} {what}"
    click.secho(line, fg="red" if result.outcome.is_failure else None)
    if result.reason:
        click.echo(f"      {result.reason!a}")
