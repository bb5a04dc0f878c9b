"""`kvctl archive follow` and `kvctl archive cut`: the commands that write cuts."""

import asyncio
import logging
import random
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial

import click

from kvstore.backups.archive.claim import Superseded
from kvstore.backups.archive.follower import Follower
from kvstore.backups.archive.guest import Guest
from kvstore.backups.archive.ownership import (
    Behind,
    ForeignArchive,
    Gone,
    NotAnArchive,
    NotContinued,
    NotPromoted,
    Refused,
    Replaced,
)
from kvstore.backups.archive.rekey import keys_in_use
from kvstore.backups.archive.setup import Options, Setup
from kvstore.backups.backup.fetch import Advance
from kvstore.backups.backup.store import EncryptedStore, StoreError
from kvstore.backups.cluster.archive_reports import location_of, register
from kvstore.backups.cluster.rest_cluster import RestCluster
from kvstore.backups.restore.source import note_restoring
from kvstore.backups.standby.ledger import Ledger, patiently
from kvstore.backups.standby.link import Link
from kvstore.backups.standby.service import Service
from kvstore.base import documents
from kvstore.base.clock import SystemClock
from kvstore.base.errors import Forbidden, KVError, NotFound
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.limits import MIB
from kvstore.base.text import counted
from kvstore.base.times import format_ms
from kvstore.cli.backups.archive_log import log_lines, logger
from kvstore.cli.backups.archive_prune import Retention, parse_retention
from kvstore.cli.backups.backup import RATE_MIB
from kvstore.cli.backups.storage_options import Storage, storage_options
from kvstore.cli.backups.write_lock import writing
from kvstore.cli.durations import parse_ttl
from kvstore.cli.progress import ProgressLine
from kvstore.cli.render import note, print_json, warn
from kvstore.cli.target import NumberRange, Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.system.core_dumps import disable_core_dumps
from kvstore.system.threads import in_daemon_thread

INTERVAL_SECONDS_MIN = 0.01
INTERVAL_SECONDS_MAX = 86_400.0
_REFUSAL_HINTS = {
    NotAnArchive: "choose an empty directory or prefix",
    ForeignArchive: "if this cluster replaces that one, run kvctl restore first; otherwise choose another location, "
    "or start a separate history with kvctl archive follow --adopt",
    NotPromoted: "a rehearsal needs its own location; if this cluster replaces that one, run kvctl standby promote "
    "--failover, or start a separate history with kvctl archive follow --adopt",
    Gone: "mount its volume, or check the URL; to begin a new archive there, run kvctl archive forget URL first, "
    "and on a paired site kvctl standby unpair URL",
    Behind: "fail over to the standby, or restore the archive; to give those writes up, run kvctl standby promote URL "
    "--force here",
    Replaced: "stop this cluster's clients; kvctl standby demote makes it refuse them",
    NotContinued: "if this cluster replaces that one, start kvctl archive follow first; a copy for testing needs its "
    "own location",
}


def _interval(text: str) -> float:
    if not INTERVAL_SECONDS_MIN <= (seconds := parse_ttl(text) if text.strip("0.") else 0) <= INTERVAL_SECONDS_MAX:
        raise ValueError("the interval must be from 10ms to 1d")
    return seconds


rate_option = click.option(
    "--rate",
    type=NumberRange(min=0.1),
    default=RATE_MIB,
    metavar="MIB",
    help=f"Maximum total read rate in MiB/s. [{RATE_MIB:g}]",
)


def follower_options(command: Callable[..., None]) -> Callable[..., None]:
    """Passes `interval`, `retain` and `rate`."""
    command = click.option(
        "--retain",
        type=parse_retention,
        metavar="DURATION",
        help="How far back to keep cuts. It is stored in the archive. [default: the archive's, or 7d]",
    )(rate_option(command))
    text = "Time between cuts. [30]"
    return click.option("--interval", type=_interval, default="30", metavar="SECONDS", help=text)(command)


@click.command(epilog="\b\nExamples:\n  kvctl archive follow s3://backups/prod --retain 30d")
@click.argument("url")
@follower_options
@click.option("--only", multiple=True, metavar="KEYSPACE", help="Archive only this keyspace's data. Repeatable.")
@click.option("--adopt", is_flag=True, help="If the archive is another cluster's, start a separate history in it.")
@storage_options
@kvctl_command
async def follow(
    target: Target,
    storage: Storage,
    url: str,
    interval: float,
    retain: Retention | None,
    only: tuple[str, ...],
    adopt: bool,
    rate: float,
) -> None:
    """Archive every keyspace to URL until stopped, and then take a last cut.

    URL is a directory or s3://BUCKET/PREFIX. It is either empty, or an archive of this cluster or of one that it was
    recovered from. A restored cluster takes one over with kvctl standby promote. An earlier follower of this cluster
    stops. This needs the admin role; with --only, a read grant on the whole keyspace is enough.
    """
    if target.keyspace != DEFAULT_KEYSPACE_NAME and not only and not target.json:
        note("--keyspace does not limit this command, which covers all keyspaces; use --only to select some")
    with log_lines():
        options = replace(options_of(interval, retain, rate), only=tuple(dict.fromkeys(only)), adopt=adopt)
        await await_nodes(target)
        stop = stop_signals()
        async with open_link(target, url, options, storage, monitored=True) as (link, setup):
            await Service(link, Follower(setup), applies=False).run(stop)
        logger.info("stopped")


def options_of(interval: float, retain: Retention | None, rate: float) -> Options:
    if retain is not None and not retain.seconds:
        raise click.BadParameter("the retention must be at least 1s", param_hint="--retain")
    if ambiguity := retain.ambiguity if retain else "":
        logger.warning("nothing will be pruned: %s", ambiguity)
    seconds = None if retain is None or ambiguity else retain.seconds
    return Options(interval=interval, retain=seconds, prunes=not ambiguity, bytes_per_second=rate * MIB)


def stop_signals() -> asyncio.Event:
    """For a process that holds keys and runs until it is stopped."""
    disable_core_dumps()
    stop = asyncio.Event()
    with suppress(NotImplementedError, RuntimeError, ValueError):  # Windows, or not the main thread
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
    return stop


async def await_nodes(target: Target) -> None:
    """A service manager may start the follower first, and a paired site is closed until that has reached it."""
    async with target.rest() as rest:
        try:
            await rest.routes()
        except CommandFailed as failed:
            if failed.code not in failure.TEMPORARY:
                raise
            logger.warning("waiting for the cluster: %s", failed.message)
        await patiently(partial(rest.get, "/v1/keyspaces", list[documents.Keyspace]))


@click.command(epilog="\b\nExamples:\n  kvctl archive cut s3://backups/prod && ./migrate")
@click.argument("url")
@click.option("--base", is_flag=True, help="Read every key again, so that the cuts depend on no earlier file.")
@rate_option
@storage_options
@kvctl_command
async def cut(target: Target, storage: Storage, url: str, base: bool, rate: float) -> None:
    """Store a cut now, and return once every write acknowledged before this command can be restored.

    A follower may be running, and keeps running. The files of each keyspace's newest chain are read back, and a chain
    that is damaged is replaced by a base. The archive's keyspaces and retention stay as they are.
    """
    with log_lines(logging.WARNING):
        options = Options(bytes_per_second=rate * MIB)
        async with open_link(target, url, options, storage) as (_, setup):
            heads = sorted(await (guest := Guest(setup)).cut(base=base), key=lambda head: head.keyspace.name)
            at, left_out = format_ms(guest.caught_up_ms), guest.history.left_out
    note_restoring([head.keyspace.name for head in heads if head.keyspace.restoring])
    if left_out:
        warn(f"no cut of {', '.join(left_out[:20])}: the archive's follower was started with --only")
    if target.json:
        cuts = {head.keyspace.name: {"time": format_ms(head.time_ms), "number": head.number} for head in heads}
        print_json({"url": url, "at": at, "cuts": cuts, "left_out": left_out})
    else:
        click.echo(f"{counted(len(heads), 'keyspace')} can be restored with --at {at}")


@asynccontextmanager
async def open_link(
    target: Target, url: str, options: Options, storage: Storage, *, monitored: bool = False, history: str | None = None
) -> AsyncIterator[tuple[Link, Setup]]:
    """Turns the errors of the archive's writers into CommandFailed."""
    closed = threading.Event()

    def pace(size: int) -> None:
        """Runs in a thread. Nobody waits for a follower's checks, so they keep to --rate."""
        if closed.wait(size / options.bytes_per_second if monitored else 0):
            raise StoreError("the follower has stopped")

    async with (
        target.rest(seconds=30.0) as rest,
        rest.session() as session,
        RestCluster(rest, location_of(url)) as cluster,
        AsyncExitStack() as stack,
    ):
        stack.callback(closed.set)
        try:
            if monitored:
                await register(rest, url, options.interval, options.only)
            backend = storage.backend(url)
            await stack.enter_async_context(writing(target, backend, url, rest))
            keys = storage.keys
            if not monitored:
                with suppress(StoreError):  # its next use reports that, unless the command can do without it
                    keys = await in_daemon_thread(lambda: keys_in_use(backend, storage.keys))
            store, progress = EncryptedStore(backend, keys), _BaseProgress().shown
            setup = Setup(
                cluster, store, options, SystemClock(), random.SystemRandom(), in_daemon_thread, progress, pace
            )
            yield Link(Ledger(rest), cluster, session, url, store, history, in_daemon_thread), setup
        except Superseded as error:
            hint = "run one follower per archive; the one that started last continues"
            raise CommandFailed("CONFLICT", f"{url}: {error}", hint=hint, exit_code=failure.CONFLICT) from None
        except Refused as error:
            raise CommandFailed("REFUSED", f"{url}: {error}", hint=_REFUSAL_HINTS.get(type(error), "")) from None
        except KVError as error:
            failed = error.__cause__ if isinstance(error.__cause__, CommandFailed) else failure.from_error(error)
            if isinstance(error, Forbidden):
                failed.hint = "archiving all keyspaces needs the admin role; with a read grant, use --only KEYSPACE"
            elif isinstance(error, NotFound):
                failed.hint = "kvctl keyspaces lists those that you may see"
            raise failed from None


class _BaseProgress:
    """One bar for all the bases that are being read."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._bar: ProgressLine | None = None
        self._users = 0

    @contextmanager
    def shown(self) -> Iterator[Advance]:
        bar = self._bar = self._bar or self._stack.enter_context(ProgressLine("reading bases"))
        self._users += 1
        try:
            yield lambda keys, _size: bar.advance(keys=keys, position=0)
        finally:
            self._users -= 1
            if not self._users:
                self._bar = None
                self._stack.close()
