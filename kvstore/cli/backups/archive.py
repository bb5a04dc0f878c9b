"""`kvctl archive`, with `follow`, `list` and `prune`."""

from __future__ import annotations

import asyncio
import logging
import random
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import click

from kvstore.archive import retention
from kvstore.archive.catalog import Archive, NotRestorable, Span
from kvstore.archive.follower import Follower, NotAnArchive, Options, Superseded
from kvstore.archive.view import ArchiveView
from kvstore.backup.fetch import Advance
from kvstore.base.clock import SystemClock
from kvstore.base.errors import Forbidden, KVError, NotFound
from kvstore.base.limits import MIB
from kvstore.base.tasks import Tasks
from kvstore.base.times import format_ms
from kvstore.cli import failure
from kvstore.cli.backups.archive_cluster import RestCluster
from kvstore.cli.backups.archive_rekey import rekey
from kvstore.cli.backups.archive_reports import forget, report_ages
from kvstore.cli.backups.archive_verify import verify_command
from kvstore.cli.backups.backup import RATE_MIB
from kvstore.cli.backups.backup_scope import warn_of_ignored_keyspace
from kvstore.cli.backups.storage_options import Storage, storage_options
from kvstore.cli.durations import parse_seconds, parse_ttl
from kvstore.cli.failure import CommandFailed
from kvstore.cli.progress import Progress
from kvstore.cli.render import counted, print_json, print_table, visible
from kvstore.cli.target import NumberRange, Target, kvctl_command
from kvstore.cli.threads import in_daemon_thread

INTERVAL_SECONDS_MIN = 0.01
INTERVAL_SECONDS_MAX = 86_400.0
STOP_SECONDS = 5.0  # for releasing pins and discarding uploads; being killed is safe too

logger = logging.getLogger("kvstore.archive")


@click.group(short_help="Back up continuously, for restores to a point in time.")
def archive() -> None:
    """Keep a continuous backup in a directory or an S3 bucket.

    \b
    kvctl archive follow /backups/archive          store a cut every 30 s, until stopped
    kvctl archive list /backups/archive            show what can be restored
    kvctl restore /backups/archive --at "20m ago"  restore into an empty cluster
    """


def _interval(text: str) -> float:
    if not INTERVAL_SECONDS_MIN <= (seconds := parse_ttl(text) if text.strip("0.") else 0) <= INTERVAL_SECONDS_MAX:
        raise ValueError("the interval must be from 10ms to 1d")
    return seconds


def _retention(text: str) -> int:
    if not (seconds := parse_seconds(text)):
        raise ValueError("the retention must be at least 1s")
    return seconds


@archive.command(epilog="\b\nExamples:\n  kvctl archive follow s3://backups/kvstore --retain 30d")
@click.argument("url")
@click.option("--interval", type=_interval, default="30", metavar="SECONDS", help="Time between cuts. [30]")
@click.option("--retain", type=_retention, default="7d", metavar="DURATION", help="How far back to keep cuts. [7d]")
@click.option("--only", multiple=True, metavar="KEYSPACE", help="Archive only this keyspace's data. Repeatable.")
@click.option(
    "--rate",
    type=NumberRange(min=0.1),
    default=RATE_MIB,
    metavar="MIB",
    help=f"Maximum total read rate in MiB/s. [{RATE_MIB:g}]",
)
@storage_options
@kvctl_command
async def follow(
    target: Target, storage: Storage, url: str, interval: float, retain: int, only: tuple[str, ...], rate: float
) -> None:
    """Archive every keyspace to URL until stopped.

    URL is a directory or s3://BUCKET/PREFIX, either empty or an archive, which is then continued. A follower that was
    running on it stops. This needs the admin role; with --only, a read grant on the whole keyspace is enough.
    """
    warn_of_ignored_keyspace(target, only)
    options = Options(interval=interval, retain=retain, only=tuple(dict.fromkeys(only)), bytes_per_second=rate * MIB)
    stopped, tasks = asyncio.Event(), Tasks()
    with suppress(NotImplementedError, RuntimeError, ValueError):  # Windows, or not the main thread
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    with _log_lines():
        following = tasks.spawn(_follow(target, storage, url, options), awaited=True)
        following.add_done_callback(lambda _: stopped.set())
        await stopped.wait()
        if following.done():
            following.result()
        following.cancel()
        await asyncio.wait([following], timeout=STOP_SECONDS)
        await tasks.close()
        logger.info("stopped")


async def _follow(target: Target, storage: Storage, url: str, options: Options) -> None:
    store, tasks = storage.open(url), Tasks()
    async with target.rest(seconds=30.0) as rest, RestCluster(rest) as cluster:
        follower = Follower(
            cluster,
            store,
            options,
            clock=SystemClock(),
            rng=random.SystemRandom(),
            blocking=in_daemon_thread,
            progress=_BaseProgress().shown,
        )
        try:
            await follower.start()
            logger.info("following every %g s into %s", options.interval, url)
            tasks.spawn(report_ages(target, url, options.interval, follower.ages))
            await follower.run()
        except Superseded as error:
            hint = "run one follower per archive; the one that started last continues"
            raise CommandFailed("CONFLICT", f"{url}: {error}", hint=hint, exit_code=failure.CONFLICT) from None
        except NotAnArchive as error:
            raise CommandFailed("REFUSED", f"{url}: {error}", hint="choose an empty directory or prefix") from None
        except KVError as error:
            failed = error.__cause__ if isinstance(error.__cause__, CommandFailed) else failure.from_error(error)
            if isinstance(error, Forbidden):
                failed.hint = "archiving all keyspaces needs the admin role; with a read grant, use --only KEYSPACE"
            elif isinstance(error, NotFound):
                failed.hint = "kvctl keyspaces lists those that you may see"
            raise failed from None
        finally:
            await tasks.close()


class _BaseProgress:
    """One bar for all the bases that are being read."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._bar: Progress | None = None
        self._users = 0

    @contextmanager
    def shown(self) -> Iterator[Advance]:
        bar = self._bar = self._bar or self._stack.enter_context(Progress("reading bases"))
        self._users += 1
        try:
            yield lambda keys, _size: bar.advance(keys=keys, position=0)
        finally:
            self._users -= 1
            if not self._users:
                self._bar = None
                self._stack.close()


class _LogLines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        level = "" if record.levelno <= logging.INFO else f"{record.levelname.lower()}: "
        text = visible(record.getMessage())
        with suppress(OSError):  # a lost terminal or a full log must not stop the archive
            # Unlike click.echo, print goes through a progress bar, which then moves below the line.
            print(f"{format_ms(int(record.created * 1_000))} {level}{text}", file=sys.stderr, flush=True)


@contextmanager
def _log_lines() -> Iterator[None]:
    handler, level = _LogLines(), logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


@contextmanager
def _existing(url: str) -> Iterator[None]:
    try:
        yield
    except NotRestorable as error:
        raise CommandFailed("NOT_FOUND", f"{url}: {error}", exit_code=failure.NOT_FOUND) from None


@archive.command("list", epilog="\b\nExamples:\n  kvctl archive list s3://backups/kvstore -o json")
@click.argument("url")
@storage_options
@kvctl_command
async def list_command(target: Target, storage: Storage, url: str) -> None:
    """Show each keyspace's restorable ranges and gaps.

    This reads only a few manifests; `kvctl archive verify` checks every file.
    """
    view = ArchiveView(storage.open(url))
    with _existing(url):
        spans = await in_daemon_thread(view.spans)
    if target.json:
        print_json({"keyspaces": _keyspaces_json(spans)})
    else:
        _print_spans(spans)
    endless = [span.gap.reason for span in spans if span.gap and span.gap.to_ms is None]
    if damage := next(iter(view.damage_at(0) + endless), "") or await in_daemon_thread(view.cluster_damage):
        raise CommandFailed("DAMAGED", damage, hint="kvctl archive verify shows all damage")


def _print_spans(spans: list[Span]) -> None:
    several = len({span.keyspace.cluster for span in spans}) > 1
    rows = []
    for span in spans:
        name = f"{span.keyspace.name} (cluster {span.keyspace.cluster[:8]})" if several else span.keyspace.name
        ended = span.ended if span.gap is None else ""
        rows.append([name, "restorable", format_ms(span.from_ms), format_ms(span.to_ms), _cuts_in(span), ended])
        if gap := span.gap:
            rows.append([name, "gap", format_ms(gap.from_ms), gap.to_ms and format_ms(gap.to_ms), None, gap.reason])
    print_table(("KEYSPACE", "STATE", "FROM", "TO", "CUTS", "NOTE"), rows, empty="no cuts yet")


def _cuts_in(span: Span) -> int:
    return span.last - span.first + 1


def _keyspaces_json(spans: list[Span]) -> list[dict[str, Any]]:
    """One entry per incarnation."""
    found: dict[str, dict[str, Any]] = {}
    for span in spans:
        keyspace = span.keyspace
        identity = {"name": keyspace.name, "number": keyspace.number, "cluster": keyspace.cluster}
        entry = found.setdefault(keyspace.series, {**identity, "series": keyspace.series, "ranges": [], "gaps": []})
        entry["ended"] = span.ended or None
        entry["ranges"].append({"from": format_ms(span.from_ms), "to": format_ms(span.to_ms), "cuts": _cuts_in(span)})
        if gap := span.gap:
            to = gap.to_ms and format_ms(gap.to_ms)
            entry["gaps"].append({"from": format_ms(gap.from_ms), "to": to, "reason": gap.reason})
    return list(found.values())


@archive.command(epilog="\b\nExamples:\n  kvctl archive prune /backups/archive --retain 2d")
@click.argument("url")
@click.option(
    "--retain", type=parse_seconds, metavar="DURATION", help="How far back to keep cuts. [default: the follower's]"
)
@storage_options
@kvctl_command
async def prune(target: Target, storage: Storage, url: str, retain: int | None) -> None:
    """Delete the chains that the retention no longer needs, and the files of failed uploads.

    A follower does this by itself, and may be running. The newest chain of a keyspace is kept, unless the keyspace was
    deleted before the retention period.
    """
    found = Archive(storage.open(url))

    def work() -> retention.Pruned:
        retain_ms = found.cluster_at().retain_ms if retain is None else retain * 1_000
        return retention.prune(found, time.time_ns() // 1_000_000 - retain_ms)

    with _existing(url):
        pruned = await in_daemon_thread(work)
    if target.json:
        print_json({"cuts": pruned.cuts, "files": pruned.files, "orphans": pruned.orphans})
    else:
        click.echo(f"pruned {counted(pruned.cuts, 'cut')}: deleted {counted(pruned.files, 'file')}")
    if pruned.problems:
        message = f"some keyspaces were not pruned: {'; '.join(pruned.problems[:3])}"
        raise CommandFailed("DAMAGED", message, hint="kvctl archive verify shows all damage")


archive.add_command(verify_command)
archive.add_command(rekey)
archive.add_command(forget)
