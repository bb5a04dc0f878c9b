"""`kvctl standby`. kvstore/standby does the work."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import click

from kvstore.archive.catalog import NoArchive
from kvstore.archive.follower import Follower, Options
from kvstore.backup.encryption import KeyMismatch
from kvstore.base import documents
from kvstore.base.limits import MIB
from kvstore.base.site import CONDITIONS
from kvstore.base.text import counted, duration_text, visible
from kvstore.base.times import format_ms
from kvstore.cli.backups.archive_follow import (
    ROLE_POLL_SECONDS,
    Shift,
    follower_options,
    open_follower,
    options_of,
    rate_option,
    stop_signals,
    until_stopped,
)
from kvstore.cli.backups.archive_log import log_lines, logger
from kvstore.cli.backups.archive_prune import Retention
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.render import note, print_json, print_table
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.standby import demotion
from kvstore.standby.applier import ARCHIVE_ERRORS, Applier, Link
from kvstore.standby.ledger import Ledger
from kvstore.standby.promotion import Outcome, Promotion
from kvstore.system.threads import in_daemon_thread

SUCCESSOR_POLL_SECONDS = 2.0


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
) -> AsyncIterator[tuple[Link, Follower]]:
    async with (
        open_follower(target, url, options, storage, monitored=monitored) as (follower, rest, store),
        rest.session() as session,
    ):
        await (ledger := Ledger(rest)).open()
        try:
            yield Link(ledger, session, url, store, history, in_daemon_thread), follower
        except NoArchive as error:
            raise CommandFailed("NOT_FOUND", f"{url}: {error}", exit_code=failure.NOT_FOUND) from None


@standby.command(epilog="\b\nExamples:\n  kvctl standby follow s3://backups/prod --and-archive --retain 30d")
@click.argument("url")
@click.option(
    "--and-archive",
    is_flag=True,
    help="Act as kvctl archive follow, with the next three options, whenever the cluster is active.",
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
    clients. The command continues where an earlier one stopped. It needs the admin role, and read access to URL.
    """
    with log_lines():
        options, stop = options_of(interval, retain, rate), stop_signals()
        async with _link(target, storage, url, history, options, monitored=and_archive) as (link, follower):
            refusal = await _begin(link)
            if and_archive:
                meanwhile = lambda: _stand_by(link, ("demoted",))  # noqa: E731
                await Shift(follower, link.ledger.rest, url, interval, meanwhile).run(stop)
            elif refusal:
                hint = "a standby begins as an empty cluster, or as one that kvctl standby demote has closed"
                raise CommandFailed("REFUSED", refusal, hint=hint)
            elif await until_stopped(stop, _stand_by(link, ("demoted", "fenced"))):
                logger.info("the cluster was promoted; start kvctl archive follow, unless it is running")
        logger.info("stopped")


async def _begin(link: Link) -> str:
    """Make an empty cluster a standby, or return why an active one stays active. A wrong key fails here."""
    if link.ledger.role != "active":
        with suppress(*(set(ARCHIVE_ERRORS) - {KeyMismatch}), CommandFailed):  # a standby outlasts its archive
            await link.source()
        return ""
    if not (refusal := await demotion.why_no_standby(link)):
        await demotion.become_standby(link)
    return refusal


async def _stand_by(link: Link, may_overwrite: tuple[str, ...]) -> None:
    """Until the cluster is active."""
    ledger, said = link.ledger, ""
    while True:
        waiting = ""
        try:
            await ledger.read()
            if ledger.role == "active":
                return
            if ledger.role == "standby":
                await Applier(link).run()
            elif ledger.role not in may_overwrite:
                waiting = f"the cluster {CONDITIONS[ledger.role]}"
            elif await demotion.has_successor(link):
                if ledger.role == "fenced":
                    logger.warning("the cluster was not demoted: %s", demotion.UNARCHIVED)
                await demotion.become_standby(link)
            else:
                waiting = "another cluster has yet to be promoted, and to store a cut of each keyspace"
        except CommandFailed as failed:
            waiting = "; ".join(filter(None, (failed.message, failed.hint)))
        except ARCHIVE_ERRORS as error:
            waiting = str(error)
        if waiting and waiting != said:
            logger.info("waiting: %s", said := waiting)
        await asyncio.sleep(SUCCESSOR_POLL_SECONDS if ledger.role in may_overwrite and waiting else ROLE_POLL_SECONDS)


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
    click.echo(visible(f"the cluster {CONDITIONS.get(answer['role'], answer['role'])}{source}"))
    if rows := answer["keyspaces"]:
        print_table(
            ("keyspace", "lag", "state"),
            [(one["name"], duration_text(one["lag_seconds"]), one["state"]) for one in rows],
        )
    if answer["role"] == "standby" and not answer["promotable"]:
        click.echo("it cannot be promoted until every keyspace is whole; a promotion finishes that from the archive")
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
    options = replace(Options(bytes_per_second=rate * MIB), roles=("active", "fenced"))
    with log_lines(logging.WARNING):
        async with _link(target, storage, url, history, options) as (link, follower):
            try:
                heads = await demotion.demote(link, follower)
            except BaseException:
                if link.ledger.role == "fenced":
                    note("the cluster refuses clients; repeat the command, or undo it with kvctl standby promote")
                raise
    if target.json:
        cuts = {head.keyspace.name: {"time": format_ms(head.time_ms), "number": head.number} for head in heads}
        print_json({"url": url, "role": link.ledger.role, "cuts": cuts})
    else:
        stored = f", and the archive has the last cut of {counted(len(heads), 'keyspace')}" if heads else ""
        click.echo(f"the cluster is demoted: it refuses clients{stored}")


@standby.command(epilog="\b\nExamples:\n  kvctl standby promote s3://backups/prod --force")
@click.argument("url")
@click.option("--force", is_flag=True, help="Go on even if the owner may be alive, or the archive cannot be read.")
@history_option
@storage_options
@kvctl_command
async def promote(target: Target, storage: Storage, url: str, force: bool, history: str | None) -> None:
    """Make a standby, or a demoted or restored cluster, the active site.

    A standby first applies the newest cuts. The archive is then marked, so that the former site refuses clients as soon
    as its follower sees that. Unless that site was demoted, the command first waits for up to two of its intervals to
    be sure that it is silent, and its writes since its last cuts are lost. The command can be repeated.
    """
    begun = time.monotonic()
    with log_lines():
        async with _link(target, storage, url, history, Options()) as (link, _):
            outcome = await Promotion(link, force=force).run()
    _print_promotion(target, url, outcome, time.monotonic() - begun)


def _print_promotion(target: Target, url: str, outcome: Outcome, seconds: float) -> None:
    cuts = {
        name: {"time": format_ms(cut.time_ms), "number": cut.number, "cluster": cut.cluster}
        for name, cut in outcome.cuts.items()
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
        click.echo("the cluster is already active, and owns the archive")
        return
    kept = ", with every write of the demoted site" if outcome.is_complete else ", without writes after these cuts"
    click.echo(f"promoted in {seconds:.1f} s{kept if cuts else ''}")
    for name, cut in cuts.items():
        click.echo(f"keyspace {name}: the cut of {cut['time']}")
    note("restart the programs that used the other site, and check that an archive follower runs here")
