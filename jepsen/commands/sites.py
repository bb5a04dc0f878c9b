"""`python -m jepsen sites`."""

import asyncio
import json
import random
import secrets
import shutil
import tempfile
from pathlib import Path

import click

from jepsen.sites.campaign import Campaign
from jepsen.sites.rounds import draw


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=10, show_default=True, help="Switches and failovers.")
@click.option("--seed", type=int, default=lambda: secrets.randbelow(10**6), help="Seeds the faults; timing varies.")
def sites(rounds: int, seed: int) -> None:
    """Switch and fail over between two real clusters, under faults.

    A switch must lose nothing, and a failover no stored cut. A standby must never go back, and a site that was demoted,
    replaced or rolled back must not serve.
    """
    folder = Path(tempfile.mkdtemp(prefix="kvstore-sites-"))
    click.echo(f"{rounds} rounds, seed {seed}. Data and logs are in {folder}, which is kept unless the check passes.")
    rng = random.Random(seed)
    report = asyncio.run(Campaign(folder, seed, click.echo).run([draw(rng) for _ in range(rounds)]))
    for kind, text in report.violations:
        click.echo(f"{kind}: {text}")
    figures = {"rounds": report.rounds, "faults": +report.faults, "moments": report.moments}
    click.echo(json.dumps({"valid": not report.violations, **figures, "transactions": report.transactions}))
    if report.violations:
        raise SystemExit(1)
    shutil.rmtree(folder)
