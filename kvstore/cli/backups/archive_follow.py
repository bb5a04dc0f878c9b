"""`kvctl archive follow` and `kvctl archive cut`: the commands that write cuts."""

import asyncio
import logging
import random
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from typing import Any

import click

from kvstore.archive.claim import Superseded
from kvstore.archive.follower import Follower, Options
from kvstore.archive.ownership import ForeignArchive, Inactive, NotAnArchive, NotContinued, OwnerSeen, Refused, Replaced
from kvstore.archive.rekey import keys_in_use
from kvstore.backup.fetch import Advance
from kvstore.backup.store import EncryptedStore, Store, StoreError
from kvstore.base.clock import SystemClock
from kvstore.base.errors import Forbidden, KVError, NotFound
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.limits import MIB
from kvstore.base.tasks import Tasks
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
from kvstore.remote.archive_reports import register, report_ages
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest
from kvstore.remote.rest_cluster import RestCluster
from kvstore.restore.source import note_restoring
from kvstore.standby.demotion import give_way
from kvstore.standby.ledger import Ledger
from kvstore.system.core_dumps import disable_core_dumps
from kvstore.system.threads import in_daemon_thread

INTERVAL_SECONDS_MIN = 0.01
INTERVAL_SECONDS_MAX = 86_400.0
LAST_CUT_SECONDS = 20.0  # service managers allow 30 s before they kill
STOP_SECONDS = 5.0  # for releasing pins and discarding uploads; being killed is safe too
ROLE_POLL_SECONDS = 0.5
_REFUSAL_HINTS = {
    NotAnArchive: "choose an empty directory or prefix",
    ForeignArchive: "if this cluster replaces that one, run kvctl restore first; otherwise choose another location, "
    "or start a separate history with kvctl archive follow --adopt",
    OwnerSeen: "a rehearsal needs its own location; if this cluster replaces that one, run kvctl standby promote, or "
    "start a separate history with kvctl archive follow --adopt",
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
    recovered or restored from, which is continued unless it was written to since. An earlier follower of this cluster
    stops. This needs the admin role; with --only, a read grant on the whole keyspace is enough.
    """
    if target.keyspace != DEFAULT_KEYSPACE_NAME and not only and not target.json:
        note("--keyspace does not limit this command, which covers all keyspaces; use --only to select some")
    with log_lines():
        options = replace(options_of(interval, retain, rate), only=tuple(dict.fromkeys(only)), adopt=adopt)
        stop = stop_signals()
        async with open_follower(target, url, options, storage, monitored=True) as (follower, rest, _):
            await Shift(follower, rest, url, interval).run(stop)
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


class Shift:
    """Runs a follower whenever its cluster is active, and `meanwhile` otherwise. That returns once it is active."""

    def __init__(
        self,
        follower: Follower,
        rest: Rest,
        url: str,
        interval: float,
        meanwhile: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._follower = follower
        self._rest = rest
        self._url = url
        self._interval = interval
        self._meanwhile = meanwhile or self._await_promotion
        self._is_waiting = False

    async def run(self, stop: asyncio.Event) -> None:
        await until_stopped(stop, self._alternate())
        stop.clear()
        if not self._is_waiting:
            with suppress(Inactive):
                await _last_cut(self._follower, stop)

    async def _alternate(self) -> None:
        is_first = True
        while True:
            try:
                if is_first:  # a mistake in the options must fail at once; later, `run` repeats what may pass
                    is_first = False
                    await self._follower.start()
                await self._follow()
            except Replaced as mark:
                self._is_waiting = True
                await self._give_way(mark)
            except Inactive as error:
                self._is_waiting = True
                logger.info("%s until it is promoted", error)
                await self._meanwhile()
            self._is_waiting = False

    async def _follow(self) -> None:
        follower, tasks = self._follower, Tasks()
        logger.info("following every %g s into %s", self._interval, self._url)
        try:
            tasks.spawn(report_ages(self._rest, self._url, self._interval, follower.ages, follower.standing))
            await follower.run()
        finally:
            await tasks.close()

    async def _give_way(self, mark: Replaced) -> None:
        try:
            async with self._rest.session() as session:
                await give_way(Ledger(self._rest), session, mark.newest)
        except (CommandFailed, KVError) as error:
            if (error.code if isinstance(error, CommandFailed) else error.code.name) in ("FORBIDDEN", "REFUSED"):
                message = f"{mark}, but this cluster cannot be made to refuse clients: {error.message}"
                raise CommandFailed("REFUSED", message, hint="stop its clients, and then its nodes") from None
            logger.warning("%s; fencing this cluster has failed, and will be retried: %s", mark, error.message)
            await asyncio.sleep(ROLE_POLL_SECONDS)

    async def _await_promotion(self) -> None:
        while True:
            await asyncio.sleep(ROLE_POLL_SECONDS)
            with suppress(CommandFailed):
                if "role" not in await self._rest.routes():
                    return


async def _last_cut(follower: Follower, stop: asyncio.Event) -> None:
    """Raises CommandFailed unless the archive then holds every write that was acknowledged before the stop."""
    hint = "the latest writes may not be in the archive; kvctl archive cut stores them"
    if follower.is_started:
        logger.info("taking a last cut; a second signal skips it")
        now = asyncio.get_running_loop().time
        deadline = now() + LAST_CUT_SECONDS
        if await until_stopped(stop, follower.catch_up(), LAST_CUT_SECONDS):
            if await until_stopped(stop, follower.repair(), deadline - now()):
                return
            if damage := follower.damage():
                raise CommandFailed("INCOMPLETE", f"the last cut cannot be restored: {damage}", hint=hint)
            logger.warning("the last cut is stored, but its chain was not checked again; run kvctl archive list")
            return
    raise CommandFailed("INCOMPLETE", "stopped without a last cut", hint=hint)


async def until_stopped(stop: asyncio.Event, work: Coroutine[Any, Any, None], seconds: float | None = None) -> bool:
    """Whether `work` ended before it was stopped or timed out. Raises its error."""
    working, stopped = asyncio.ensure_future(work), asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait([working, stopped], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
        return working.done()
    finally:
        working.cancel()
        stopped.cancel()
        await asyncio.wait([working, stopped], timeout=STOP_SECONDS)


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
        async with open_follower(target, url, options, storage, monitored=False) as (follower, _, _):
            heads = sorted(await follower.cut(base=base), key=lambda head: head.keyspace.name)
            at, left_out = format_ms(follower.caught_up_ms), follower.left_out
    note_restoring([head.keyspace.name for head in heads if head.keyspace.restoring])
    if left_out:
        warn(f"no cut of {', '.join(left_out[:20])}: the archive's follower was started with --only")
    if target.json:
        cuts = {head.keyspace.name: {"time": format_ms(head.time_ms), "number": head.number} for head in heads}
        print_json({"url": url, "at": at, "cuts": cuts, "left_out": left_out})
    else:
        click.echo(f"{counted(len(heads), 'keyspace')} can be restored with --at {at}")


@asynccontextmanager
async def open_follower(
    target: Target, url: str, options: Options, storage: Storage, *, monitored: bool
) -> AsyncIterator[tuple[Follower, Rest, Store]]:
    """Turns the follower's errors into CommandFailed."""
    closed = threading.Event()

    def pace(size: int) -> None:
        """Runs in a thread. Nobody waits for a follower's checks, so they keep to --rate."""
        if closed.wait(size / options.bytes_per_second if monitored else 0):
            raise StoreError("the follower has stopped")

    async with target.rest(seconds=30.0) as rest, RestCluster(rest) as cluster, AsyncExitStack() as stack:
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
            follower = Follower(
                cluster,
                store := EncryptedStore(backend, keys),
                options,
                clock=SystemClock(),
                rng=random.SystemRandom(),
                blocking=in_daemon_thread,
                progress=_BaseProgress().shown,
                on_read=pace,
            )
            yield follower, rest, store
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
