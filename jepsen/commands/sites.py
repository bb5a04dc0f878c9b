"""`python -m jepsen sites`."""

import asyncio
import json
import random
import secrets
import shutil
import tempfile
from pathlib import Path
from typing import get_args

import click

from jepsen.sites.campaign import Campaign, Kind


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=10, show_default=True, help="Switches and failovers.")
@click.option("--seed", type=int, default=lambda: secrets.randbelow(10**6), help="Seeds the faults; timing varies.")
def sites(rounds: int, seed: int) -> None:
    """Switch and fail over between two real clusters, under faults.

    A switch must lose nothing, a promoted cluster must equal a cut of the archive, and revisions must only rise.
    """
    folder = Path(tempfile.mkdtemp(prefix="kvstore-sites-"))
    click.echo(f"{rounds} rounds, seed {seed}. Data and logs are in {folder}, which is kept unless the check passes.")
    kinds = random.Random(seed).choices(get_args(Kind), k=rounds)
    report = asyncio.run(Campaign(folder, seed, click.echo).run(kinds))
    for kind, text in report.violations:
        click.echo(f"{kind}: {text}")
    figures = {"rounds": report.rounds, "faults": report.faults, "transactions": report.transactions}
    click.echo(json.dumps({"valid": not report.violations, **figures}))
    if report.violations:
        raise SystemExit(1)
    shutil.rmtree(folder)
