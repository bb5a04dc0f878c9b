"""`kvctl standby`. kvstore/backups/standby does the work."""

import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import click

from kvstore.backups.archive.catalog import NoArchive
from kvstore.backups.archive.follower import Follower
from kvstore.backups.archive.guest import Guest
from kvstore.backups.archive.setup import Options, Setup
from kvstore.backups.standby import demotion
from kvstore.backups.standby.link import Link
from kvstore.backups.standby.promotion import Outcome, Promotion
from kvstore.backups.standby.service import Service
from kvstore.base import documents
from kvstore.base.limits import MIB
from kvstore.base.site import CLOSED, CONDITIONS, OWN
from kvstore.base.text import counted, duration_text, visible
from kvstore.base.times import format_ms
from kvstore.cli.backups.archive_follow import (
    await_nodes,
    follower_options,
    open_link,
    options_of,
    rate_option,
    stop_signals,
)
from kvstore.cli.backups.archive_log import log_lines, logger
from kvstore.cli.backups.archive_prune import Retention
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.render import note, print_json, print_table
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed


@click.group(short_help="Run a standby cluster, and switch between sites.")
def standby() -> None:
    """Keep a second cluster current from an archive, and switch to it.

    \b
    kvctl standby follow s3://backups/prod     on the standby: apply the cuts as they appear
    kvctl standby status                       show the role, and the lag of each keyspace
    kvctl standby demote s3://backups/prod     on the active site: refuse clients, and store a last cut
    kvctl standby promote s3://backups/prod    on the standby: serve clients
    """


@asynccontextmanager
async def _link(
    target: Target, storage: Storage, url: str, history: str | None, options: Options, *, monitored: bool = False
) -> AsyncIterator[tuple[Link, Setup]]:
    async with open_link(target, url, options, storage, monitored=monitored, history=history) as (link, setup):
        await link.ledger.open()
        try:
            yield link, setup
        except NoArchive as error:
            raise CommandFailed("NOT_FOUND", f"{url}: {error}", exit_code=failure.NOT_FOUND) from None


@standby.command(epilog="\b\nExamples:\n  kvctl standby follow s3://backups/prod --and-archive --retain 30d")
@click.argument("url")
@click.option(
    "--and-archive",
    is_flag=True,
    help="Pair the site, and act as kvctl archive follow, with the next three options, whenever the cluster is active.",
)
@follower_options
@history_option
@storage_options
@kvctl_command
async def follow(
    target: Target,
    storage: Storage,
    url: str,
    and_archive: bool,
    interval: float,
    retain: Retention | None,
    rate: float,
    history: str | None,
) -> None:
    """Make an empty or demoted cluster a standby, and apply the archive's cuts until it is promoted.

    The standby gets the keys, TTLs, leases, keyspaces, credentials, limits and settings of the active site, and refuses
    clients. The command continues where an earlier one stopped. It needs the admin role, and write access to URL.
    """
    with log_lines():
        options = replace(options_of(interval, retain, rate), pairs=True)
        await await_nodes(target)
        stop = stop_signals()
        async with _link(target, storage, url, history, options, monitored=and_archive) as (link, setup):
            await Service(link, Follower(setup) if and_archive else None, applies=True).run(stop)
        logger.info("stopped")


@standby.command()
@kvctl_command
async def status(target: Target) -> None:
    """Show the cluster's role. For a standby, also show each keyspace's lag, and whether it can be promoted.

    The lag is the time since the active site's keyspace last equalled the standby's. A failover loses at most that.
    """
    async with target.report() as rest:
        answer = await rest.get("/v1/standby", documents.Standby)
    if target.json:
        print_json(answer)
        return
    source = f" of {answer['location']}" if answer["location"] else ""
    role = answer["role"]
    is_closed = role == "active" and answer.get("closed")
    condition = CLOSED if is_closed else CONDITIONS.get(role, role)
    pairing = ", and is paired with another site" if role == "active" and answer.get("paired") else ""
    click.echo(visible(f"the cluster {condition}{source}{pairing}"))
    if is_closed:
        click.echo(
            "its follower opens it after reading the archive, and logs what fails; see kvctl standby promote --help"
        )
    if rows := answer["keyspaces"]:
        print_table(
            ("keyspace", "lag", "state"),
            [(one["name"], duration_text(one["lag_seconds"]), one["state"]) for one in rows],
        )
    if role == "standby" and (obstacle := answer.get("obstacle")):
        click.echo(visible(f"it is not ready for a planned switch: {obstacle}"))
    if own := (answer["following"] or {}).get("kept"):
        click.echo(visible(f"its own credentials, which the active site's do not replace: {', '.join(own[:20])}"))
    if answer["problem"]:
        click.echo(visible(f"the applier's last round failed: {answer['problem']}"))


@standby.command(epilog="\b\nExamples:\n  kvctl standby demote s3://backups/prod")
@click.argument("url")
@rate_option
@history_option
@storage_options
@kvctl_command
async def demote(target: Target, storage: Storage, url: str, rate: float, history: str | None) -> None:
    """Make the active cluster refuse clients, store its last cuts and release the archive.

    A standby that is then promoted has every acknowledged write. To undo it, promote this cluster. The command can be
    repeated.
    """
    options = Options(bytes_per_second=rate * MIB, roles=demotion.GUEST_ROLES)
    with log_lines(logging.WARNING):
        async with _link(target, storage, url, history, options) as (link, setup):
            was_active = link.ledger.role == "active"
            try:
                heads = await demotion.demote(link, Guest(setup))
            except BaseException:
                if was_active and link.ledger.role == "fenced":
                    note("the cluster refuses clients; repeat the command, or undo it with kvctl standby promote")
                raise
    if target.json:
        cuts = {head.keyspace.name: {"time": format_ms(head.time_ms), "number": head.number} for head in heads}
        print_json({"url": url, "role": link.ledger.role, "cuts": cuts})
    else:
        stored = f", and the archive has the last cut of {counted(len(heads), 'keyspace')}" if heads else ""
        click.echo(f"the cluster is demoted: it refuses clients{stored}")


@standby.command(epilog="\b\nExamples:\n  kvctl standby promote s3://backups/prod --failover")
@click.argument("url")
@click.option("--failover", is_flag=True, help="The other site was not demoted. Its latest writes are lost.")
@click.option("--force", is_flag=True, help="Go on without cuts that are stored, or without the archive.")
@click.option("--check", is_flag=True, help="Change nothing, and fail unless a planned switch would promote it.")
@history_option
@storage_options
@kvctl_command
async def promote(
    target: Target, storage: Storage, url: str, failover: bool, force: bool, check: bool, history: str | None
) -> None:
    """Make a standby, or a demoted or restored cluster, the active site.

    The other site must have been demoted, unless you pass --failover. A standby first applies the newest cuts. The
    archive is then marked, so that the former site refuses clients as soon as its follower sees that. The command can
    be repeated. It also opens an active site that is closed; with --force, even if the archive cannot be read.
    """
    if check and (failover or force):
        raise click.UsageError("--check is for a planned switch, which needs neither --failover nor --force")
    begun = time.monotonic()
    with log_lines():
        async with _link(target, storage, url, history, Options()) as (link, _):
            promotion = Promotion(link, failover=failover, force=force)
            if not check:
                return _print_promotion(target, url, await promotion.run(), time.monotonic() - begun)
            await promotion.check()
    if target.json:
        print_json({"url": url, "promotable": True})
    else:
        click.echo("the standby is ready for a planned switch")


@standby.command(epilog="\b\nExamples:\n  kvctl standby unpair s3://backups/prod")
@click.argument("url")
@storage_options
@kvctl_command
async def unpair(target: Target, storage: Storage, url: str) -> None:
    """Let the active site start without reading the archive, once it has no standby any more.

    A standby that still follows URL pairs the site again, and so does kvctl standby follow --and-archive.
    """
    async with _link(target, storage, url, None, Options()) as (link, _):
        await demotion.unpair(link)
    if target.json:
        print_json({"url": url, "paired": None})
    else:
        click.echo("the site is not paired")


def _print_promotion(target: Target, url: str, outcome: Outcome, seconds: float) -> None:
    cuts = {
        name: {"time": format_ms(cut.time_ms), "number": cut.number, "cluster": cut.cluster, "series": cut.series}
        for name, cut in outcome.cuts.items()
        if cut.checksum != OWN
    }
    if target.json:
        print_json(
            {
                "url": url,
                "role": "active",
                "cuts": cuts,
                "revisions": outcome.revisions,
                "complete": outcome.is_complete,
                "seconds": round(seconds, 3),
            }
        )
        return
    if outcome.was_active:
        click.echo("the site is open again" if outcome.was_closed else "the cluster is already active")
        return
    if cuts:
        kept = ", with every write of the demoted site" if outcome.is_complete else ", without writes after these cuts"
    else:
        kept = ", with its own data, and without the other site's later writes" if outcome.is_failover else ""
    click.echo(f"promoted in {seconds:.1f} s{kept}")
    for name, cut in cuts.items():
        click.echo(f"keyspace {name}: the cut of {cut['time']}")
    note("restart the programs that used the other site, and check that an archive follower runs here")
