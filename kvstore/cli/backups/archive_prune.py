"""`kvctl archive prune`, and the --retain option that it shares with `follow`."""

import time
from typing import NamedTuple

import click

from kvstore.backups.archive import retention
from kvstore.backups.archive.catalog import Archive, NoArchive
from kvstore.base.text import counted, visible
from kvstore.base.times import format_ms
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.durations import parse_seconds
from kvstore.cli.render import note, print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.system.threads import in_daemon_thread

UNITLESS_SECONDS_MIN = 3_600  # other tools read a small number as days, or as a number of backups


class Retention(NamedTuple):
    seconds: int
    ambiguity: str = ""  # if set, nothing may be deleted


def parse_retention(text: str) -> Retention:
    seconds = parse_seconds(text)
    if 0 < seconds < UNITLESS_SECONDS_MIN and not text[-1].isalpha():
        return Retention(seconds, f"--retain {text} is ambiguous; write {text}d for days or {text}s for seconds")
    return Retention(seconds)


@click.command(epilog="\b\nExamples:\n  kvctl archive prune /backups/archive --retain 2d --dry-run")
@click.argument("url")
@click.option(
    "--retain", type=parse_retention, metavar="DURATION", help="How far back to keep cuts. [default: the archive's]"
)
@click.option("--dry-run", is_flag=True, help="Show what would be deleted.")
@history_option
@storage_options
@kvctl_command
async def prune(
    target: Target, storage: Storage, url: str, retain: Retention | None, dry_run: bool, history: str | None
) -> None:
    """Delete the chains that the retention no longer needs, and the files of failed uploads.

    A follower does this by itself, and may be running. If nothing was written for five minutes, the retention counts
    back from the last write. The newest chain of a keyspace is kept, unless the keyspace was deleted before the
    retention period.
    """
    if retain is not None and retain.ambiguity:
        raise click.UsageError(f"nothing was pruned: {retain.ambiguity}")

    def work() -> retention.Pruned:
        archive = Archive(storage.open_history(url, history))
        newest = archive.cluster_at()
        retain_ms = newest.retain_ms if retain is None else retain.seconds * 1_000
        # As for a follower, a long pause since the last write does not count. This machine's clock may have caused it.
        now_ms, latest_ms = time.time_ns() // 1_000_000, archive.latest_ms()
        now_ms = latest_ms if now_ms - latest_ms > retention.PAUSE_MS_MIN else now_ms
        former = retention.retentions(archive, newest.cluster) if retain is None else {}
        others = {cluster: retention.cutoff(now_ms, ms, newest.pause) for cluster, ms in former.items()}
        return retention.prune(archive, retention.cutoff(now_ms, retain_ms, newest.pause), others, dry_run=dry_run)

    try:
        pruned = await in_daemon_thread(work)
    except NoArchive as error:
        raise CommandFailed("NOT_FOUND", f"{url}: {error}", exit_code=failure.NOT_FOUND) from None
    kept = {name: format_ms(time_ms) for name, time_ms in sorted(pruned.kept_from.items())}
    if target.json:
        counts = {"cuts": pruned.cuts, "files": pruned.files, "orphans": pruned.orphans}
        print_json({**counts, "dry_run": dry_run, "kept_from": kept})
    else:
        cuts, files = counted(pruned.cuts, "cut"), counted(pruned.files, "file")
        click.echo(f"would prune {cuts} and delete {files}" if dry_run else f"pruned {cuts}: deleted {files}")
        if not pruned.files and not pruned.problems:
            note("no chain has expired: a chain is kept until the base after it is older than the retention")
        for name, oldest in kept.items():
            click.echo(f"keyspace {visible(name)}: the oldest cut {'would be' if dry_run else 'is now'} {oldest}")
    if pruned.problems:
        message = f"some keyspaces were not pruned: {'; '.join(pruned.problems[:3])}"
        raise CommandFailed("DAMAGED", message, hint="kvctl archive verify shows all damage")
