"""`kvctl restore`: selects a backup or an archive's cuts, and reports the result. backups/restore does the work."""

import asyncio
import os
import shlex
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import datetime

import click

from kvstore.backup_format.etcd_snapshot.reader import valid_metas
from kvstore.backups.backup.files import holds_backup
from kvstore.backups.backup.store import StoreError
from kvstore.backups.restore.archive_source import archive_source, is_archive
from kvstore.backups.restore.run import RESUME_HINT, RestoreRun
from kvstore.backups.restore.scope import Selection, settings_refused
from kvstore.backups.restore.source import Source, backup_source
from kvstore.base.policy_document import check_name
from kvstore.base.text import counted
from kvstore.base.times import to_ms
from kvstore.cli.backups.backup import note_policy, open_location, policy_counts, refuse_unused_options
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.durations import parse_time
from kvstore.cli.progress import ProgressLine
from kvstore.cli.render import note, print_json, warn
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed


@click.command(
    epilog="Each key keeps its value and create_revision and, unless it has a lease, its mod_revision and version. "
    "New writes get higher revisions. "
    "A key keeps its time of expiry, and a lease starts its TTL again. "
    "Client sessions are not restored: do not retry writes that were sent before the restore.\n\n"
    "\b\nExamples:\n  kvctl restore /backups/monday\n"
    "  kvctl restore /backups/monday --only shop --as shop-monday\n"
    "  kvctl restore s3://bucket/kv --at '20m ago' --only shop --as shop-before",
    short_help="Restore a backup or an archive into empty or new keyspaces.",
)
@click.argument("path", metavar="PATH")
@click.option(
    "--at",
    type=parse_time,
    metavar="TIME",
    help='Restore an archive\'s last cut at or before TIME: RFC 3339, or "20m ago". [default: the newest cut]',
)
@history_option
@click.option(
    "--allow-stale", is_flag=True, help="With --at: accept an archive that lacks keyspaces or changes of that time."
)
@click.option("--keep-expired", is_flag=True, help="Give each key the TTL that it had left at the backup or cut.")
@click.option(
    "--settings/--no-settings",
    "with_settings",
    default=None,
    help="Restore the cluster's placement settings. [default: yes, without --only and --as]",
)
@click.option("--only", multiple=True, metavar="KEYSPACE", help="Restore only this keyspace. Repeatable.")
@click.option(
    "--as",
    "new_name",
    metavar="KEYSPACE",
    help="Restore a single keyspace's data under this name, as a copy that workers' patterns skip.",
)
@click.option("--no-credentials", is_flag=True, help="Do not restore credentials.")
@click.option("--no-limits", is_flag=True, help="Do not restore quotas, rate limits and suspensions.")
@storage_options
@kvctl_command
async def restore(
    target: Target,
    path: str,
    at: datetime | None,
    history: str | None,
    allow_stale: bool,
    keep_expired: bool,
    with_settings: bool | None,
    only: tuple[str, ...],
    new_name: str | None,
    no_credentials: bool,
    no_limits: bool,
    storage: Storage,
) -> None:
    """Restore a backup or an archive into empty or new keyspaces.

    PATH is a directory, a .tar file or s3://BUCKET/PREFIX. It is verified first, and each keyspace is compared with it
    afterwards. The cluster can have any number of nodes. Rerun the command to resume an interrupted restore; for an
    archive, with the --at that it printed. Until it finishes, these keyspaces refuse clients.
    """
    if with_settings and (only or new_name):
        raise click.UsageError("--settings affects the whole cluster, so it cannot be combined with --only or --as")
    if allow_stale and at is None:
        raise click.UsageError("--allow-stale needs --at")
    if new_name is not None:
        try:
            check_name(new_name, "keyspace")
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--as") from None
    _refuse_etcd_snapshot(path)
    advice = "select keyspaces with --only, and rename one with --as"
    refuse_unused_options(target, path, storage, (new_name,) if new_name else only, advice)
    target, begun = replace(target, restores=True), time.monotonic()
    selection = Selection(
        only,
        new_name,
        credentials=not no_credentials,
        limits=not no_limits,
        settings=with_settings is not False and not (only or new_name),
        allow_stale=allow_stale,
        keep_expired=keep_expired,
    )
    with ExitStack() as stack:
        store = open_location(path, storage)
        if is_archive(path) and not holds_backup(store):
            time_ms = None if at is None else to_ms(at)
            source = stack.enter_context(
                archive_source(path, store, storage.open_history(path, history), time_ms, selection, ProgressLine)
            )
        elif at is not None or history is not None:
            raise click.UsageError(f"{'--at' if at else '--history'} needs an archive, and there is none at {path}")
        else:
            source = backup_source(path, store, selection, ProgressLine, quiet=target.json)
        async with target.rest(seconds=30.0) as rest, rest.session() as session:
            run = RestoreRun(
                rest, session, source, client_of=lambda name: replace(target, keyspace=name).client(), show=ProgressLine
            )
            await run.check()
            with _resumable(source, quiet=target.json):
                skipped = await run.write()
    run.read_back.conclude()
    if source.without_grants:
        warn(f"--only leaves out the backup's grants on {', '.join(source.without_grants)}")
    _print_summary(target, path, source, run, skipped, time.monotonic() - begun)
    if source.incomplete:
        raise source.incomplete
    if skipped["settings_skipped"]:
        raise settings_refused(skipped["settings_skipped"])


def _refuse_etcd_snapshot(path: str) -> None:
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:  # reading it as a backup reports the error
            if valid_metas(file):
                hint = f"load it with: kvctl import {shlex.quote(path)}"
                raise CommandFailed("REFUSED", f"{path} is an etcd snapshot, not a kvstore backup", hint=hint)


@contextmanager
def _resumable(source: Source, *, quiet: bool) -> Iterator[None]:
    """Say how to resume a restore from an archive, because the same command may select another cut."""
    if not (at := source.at):
        yield
        return
    how = "with the same options, before a follower stores another cut"
    if source.at_resumes:
        how = f"with --at {at}" + (" --allow-stale" if source.is_stale else "")
    hint, fields = f"to resume, run the command again {how}", {"at": at if source.at_resumes else None}
    if not quiet:
        note(f"restoring as of {at}; if interrupted, resume {how}")
    try:
        yield
    except CommandFailed as failed:
        failed.hint = hint if failed.hint in ("", RESUME_HINT) else failed.hint
        failed.fields |= fields
        raise
    except StoreError as error:
        raise CommandFailed("STORAGE", str(error), hint=hint, fields=fields) from None
    except asyncio.CancelledError:
        raise CommandFailed(
            "INTERRUPTED", "stopped by Ctrl-C", hint=hint, exit_code=failure.INTERRUPTED, fields=fields
        ) from None


def _print_summary(
    target: Target, path: str, source: Source, run: RestoreRun, skipped: dict[str, list[str]], seconds: float
) -> None:
    manifest = source.manifest
    if target.json:
        print_json(
            {
                "path": path,
                **({"at": source.at, "cuts": source.cuts} if source.at else {}),
                "records": manifest.records - run.expired,
                "expiring": manifest.expiring - run.expired,
                "expired": run.expired,
                "bytes": manifest.size,
                "revisions": run.floors,
                **skipped,
                **({"restored_copies": run.copies} if run.copies else {}),
                **({"time_command": run.time_command} if run.time_command else {}),
                **policy_counts(manifest),
                "seconds": round(seconds, 3),
            }
        )
        return
    click.echo(f"restored {counted(manifest.records - run.expired, 'key')} in {seconds:.1f} s")
    if run.expired:
        note(f"left out {counted(run.expired, 'key')} that had expired; --keep-expired restores such keys")
    for name, cut in source.cuts.items():
        click.echo(f"keyspace {name}: the cut of {cut['time']}")
    note_policy(manifest)
    for name, floor in run.floors.items():
        note(f"keyspace {name}: the revisions of new writes begin above {floor:,}")
    for name in run.copies:
        note(f"keyspace {name} is a copy, which workers' patterns skip so that its runs do not repeat their effects")
        note(f"if it replaces its original, run: kvctl keyspaces declare-live {name}")
