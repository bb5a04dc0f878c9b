"""`kvctl backup` and `kvctl backup verify`.

Invariant: a backup passes verification only once it is complete.
Invariant: exit code 0 means one moment of each keyspace, after the command began unless it has --resume.
"""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from kvstore.backups.backup.destination import Destination, DestinationRefused
from kvstore.backups.backup.files import open_backup
from kvstore.backups.backup.manifest import Manifest
from kvstore.backups.backup.run import BackupRun, Stuck
from kvstore.backups.backup.store import DirectoryStore, Store, StoreError
from kvstore.backups.backup.tar_file import place_for
from kvstore.backups.cluster.backup_scope import BackupScope
from kvstore.backups.restore.source import checked, not_one_moment, note_per_shard, note_restoring
from kvstore.base.limits import MIB
from kvstore.base.text import bytes_text, counted, visible
from kvstore.base.times import format_ms
from kvstore.cli.backups.storage_options import Storage, storage_options
from kvstore.cli.backups.write_lock import writing
from kvstore.cli.given import is_given
from kvstore.cli.progress import ProgressLine
from kvstore.cli.reach import reach_all
from kvstore.cli.render import note, print_json, warn
from kvstore.cli.target import NumberRange, Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.reporting import counting
from kvstore.remote.rest import NotReached, Rest
from kvstore.system.threads import in_daemon_thread

RATE_MIB = 14.0  # higher rates raise client latency on a small cluster
SHOWN_MAX = 20  # problems that are printed
RESUME_HINT = "completed pieces are kept: run the command again with --resume"
REPEAT_HINT = "it can be restored; take another at a new location, with a higher --rate if its snapshot was lost"
NICENESS = 10  # checksums and compression must not starve a node on the same machine


class BackupGroup(click.Group):
    """`backup PATH` is short for `backup take PATH`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in self.commands and args[0] not in ("-h", "--help"):
            args = ["take", *args]
        return super().parse_args(ctx, args)


@click.group(
    cls=BackupGroup,
    subcommand_metavar="PATH | verify PATH",
    short_help="Back up the cluster, or verify a backup.",
)
def backup() -> None:
    """Back up a running cluster to a directory, a tar file or a bucket, or verify a backup.

    \b
    kvctl backup /backups/monday            take a backup
    kvctl backup /backups/monday --resume   finish an interrupted one
    kvctl backup /backups/monday.tar        write a single file
    kvctl backup s3://backups/monday        write to a bucket
    kvctl backup shop.tar --only shop       back up one keyspace
    kvctl backup verify /backups/monday     check every checksum
    kvctl restore /backups/monday           restore into an empty cluster
    """


@backup.command("take", short_help="Write a backup to a directory, a .tar file or a bucket.")
@click.argument("path", metavar="PATH")
@click.option(
    "--rate",
    type=NumberRange(min=0.1),
    default=RATE_MIB,
    metavar="MIB",
    help=f"Maximum total read rate in MiB/s. [{RATE_MIB:g}]",
)
@click.option("--only", multiple=True, metavar="KEYSPACE", help="Back up only this keyspace's data. Repeatable.")
@click.option("--no-compress", is_flag=True, help="Disable compression.")
@click.option("--resume", is_flag=True, help="Finish an interrupted backup at PATH, as of the time when it began.")
@storage_options
@kvctl_command
async def take(
    target: Target, path: str, rate: float, no_compress: bool, resume: bool, only: tuple[str, ...], storage: Storage
) -> None:
    """Write a snapshot of each keyspace to PATH: a directory, a file that ends in .tar, or s3://BUCKET/PREFIX.

    PATH must be new, empty, or an interrupted backup, which is replaced unless --resume is given. A .tar file is
    staged in PATH.part and temporarily needs twice its size. If a keyspace cannot be captured at one moment, the
    backup is finished, but the command fails with INCOMPLETE.

    A full backup includes hashed credentials and tenant limits, and needs the admin role. With --only, a read grant
    on the whole keyspace is enough.
    """
    refuse_unused_options(target, path, storage, only, "select keyspaces with --only")
    begun = time.monotonic()
    backend = storage.backend(path)
    if isinstance(backend, DirectoryStore):
        destination: Destination = place_for(backend.path, storage.keys)
    else:
        destination = Destination(path, backend, storage.keys, in_daemon_thread)
    try:
        with destination:
            async with (
                target.rest(seconds=30.0) as rest,
                writing(target, backend, path, rest),
                BackupScope(rest, only) as scope,
            ):
                cluster = await scope.check()
                with ProgressLine("backing up", total_bytes=None if only else await _bytes_of(rest)) as progress:
                    run = BackupRun(
                        scope,
                        destination,
                        counting(progress),
                        bytes_per_second=rate * MIB,
                        compress=not no_compress,
                        on_restart=lambda name: note(f"keyspace {name}: its snapshot is lost, so it is read again"),
                        on_wait=lambda reason: note(visible(reason)),
                    )
                    kept = await _begin(run, cluster, destination, resume=resume)
                    with suppress(AttributeError, OSError):  # Windows, or a system call filter
                        os.nice(NICENESS)
                    per_shard = await run.run()
                reused = sum(piece.file in kept for pieces in run.pieces.values() for piece in pieces)
                for name, reason in per_shard.items():
                    note(f"keyspace {name} was read without a snapshot: {reason}")
                for name in run.deleted:
                    warn(f"keyspace {name} was deleted during the backup, so its earlier keys are left out")
                finished = await scope.manifest_of(run.pieces, list(per_shard))
                await destination.seal(finished)
                note_restoring(finished.restoring)
    except DestinationRefused as error:
        raise CommandFailed("REFUSED", str(error)) from None
    except Stuck as error:
        hint = f"check kvctl status, or back up the other keyspaces with --only; {RESUME_HINT}"
        raise CommandFailed("UNAVAILABLE", str(error), hint=hint) from None
    except StoreError as error:
        raise CommandFailed("DISK" if isinstance(backend, DirectoryStore) else "STORAGE", str(error)) from None
    except asyncio.CancelledError:  # Ctrl-C
        raise CommandFailed(
            "INTERRUPTED", "stopped by Ctrl-C", hint=RESUME_HINT, exit_code=failure.INTERRUPTED
        ) from None
    except OSError as error:
        raise CommandFailed("DISK", f"{error.filename or path}: {error.strerror}") from None
    _print_summary(target, path, finished, kept=reused, seconds=time.monotonic() - begun)
    if failed := not_one_moment(finished.without_snapshot, REPEAT_HINT):
        raise failed


def refuse_unused_options(target: Target, path: str, storage: Storage, selected: tuple[str, ...], advice: str) -> None:
    """KVCTL_KEYSPACE is not refused: it is set for other commands, and must not narrow a backup."""
    if is_given("keyspace") and selected != (target.keyspace,):
        raise click.UsageError(f"--keyspace does not apply to this command; {advice}")
    if (storage.s3_endpoint or storage.s3_instance_role) and not path.lower().startswith("s3:"):
        raise click.UsageError("--s3-endpoint and --s3-instance-role only apply to s3://BUCKET/PREFIX")


async def _begin(run: BackupRun, cluster: str, destination: Destination, *, resume: bool) -> set[str]:
    """Reuse or discard the pieces of an interrupted run. Returns the names of those that are reused."""
    now_ms, on_piece = time.time_ns() // 1_000_000, run.adopt if resume else lambda _: None
    earlier = await destination.take_over(cluster=cluster, now_ms=now_ms, on_piece=on_piece, on_dropped=note)
    if earlier:
        when, pieces = format_ms(min(one.header.taken_ms for one in earlier)), counted(len(earlier), "piece")
        note(f"{'resuming' if resume else 'replacing'} the backup started at {when}: {pieces} already complete")
    if resume:
        return {one.file for one in earlier}
    await run.start_over(earlier)
    return set()


async def _bytes_of(rest: Rest) -> int | None:
    """Estimate the total size for the progress bar; None if any node fails to answer."""
    sizes: dict[int, int] = {}
    try:
        for member in await reach_all(rest):
            if (shards := await member.shards(rest)) is None:
                return None
            for shard in shards:
                if shard["keyspace"] != "_system":
                    sizes[shard["id"]] = max(sizes.get(shard["id"], 0), int(shard["approximate_bytes"]))
    except CommandFailed, NotReached, KeyError, TypeError:
        return None
    return sum(sizes.values()) or None


def _print_summary(target: Target, path: str, finished: Manifest, *, kept: int, seconds: float) -> None:
    if target.json:
        print_json(
            {
                "path": path,
                "cluster": finished.cluster,
                "pieces": len(finished.pieces),
                "kept": kept,
                "records": finished.records,
                "expiring": finished.expiring,
                "leases": finished.leases,
                "per_shard": finished.per_shard,
                "restoring": finished.restoring,
                "bytes": finished.size,
                "file_bytes": finished.file_bytes,
                "seconds": round(seconds, 3),
                "keyspaces": [{"name": one.name, "revision": one.revision} for one in finished.keyspaces],
                **policy_counts(finished),
            }
        )
        return
    click.echo(
        f"{path}: {counted(finished.records, 'key')} in {counted(len(finished.pieces), 'piece')}, "
        f"{bytes_text(finished.size)} in {bytes_text(finished.file_bytes)}, in {seconds:.1f} s"
    )
    note_policy(finished)


@backup.command("verify", short_help="Check a backup's checksums and completeness.")
@click.argument("path", metavar="PATH")
@storage_options
@kvctl_command
async def verify_command(target: Target, path: str, storage: Storage) -> None:
    """Check every checksum of a backup, and that no key range is missing.

    PATH is a backup directory, a .tar file or s3://BUCKET/PREFIX. No cluster is needed. Exits with 0 if the backup is
    valid; otherwise prints the problems and exits with 1.
    """
    refuse_unused_options(target, path, storage, (), "it checks the whole backup")
    found, problems = checked(open_location(path, storage), ProgressLine)
    torn = not_one_moment(found.without_snapshot if found else [], REPEAT_HINT)
    if target.json:
        print_json({"path": path, "sound": not problems and not torn, "problems": problems, **_summary(found)})
    else:
        for problem in problems[:SHOWN_MAX]:
            click.echo(problem)
    if problems:
        count = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
        raise CommandFailed("DAMAGED", f"{path} is not a valid backup ({count}): {problems[0]}")
    if torn:
        raise torn
    assert found is not None
    if not target.json:
        pieces = counted(len(found.pieces), "piece")
        click.echo(f"{path} is valid: {counted(found.records, 'key')} in {pieces}")
        note_policy(found)
        note_per_shard(found)
        note_restoring(found.restoring)


def _summary(found: Manifest | None) -> dict[str, Any]:
    if found is None:
        return {}
    return {
        "cluster": found.cluster,
        "pieces": len(found.pieces),
        "records": found.records,
        "expiring": found.expiring,
        "leases": found.leases,
        "per_shard": found.per_shard,
        "restoring": found.restoring,
        "bytes": found.size,
        **policy_counts(found),
    }


def policy_counts(found: Manifest) -> dict[str, int]:
    return {"credentials": len(found.policy.credentials), "tenant_limits": len(found.policy.tenants)}


def note_policy(found: Manifest) -> None:
    credentials, tenants = policy_counts(found).values()
    if credentials or tenants:
        note(f"includes {counted(credentials, 'credential')} and the limits of {counted(tenants, 'keyspace')}")


def open_location(path: str, storage: Storage) -> Store:
    """For reading a tar file, a directory or a bucket. Raises StoreError."""
    return open_backup(Path(path), storage.keys) if os.path.isfile(path) else storage.open(path)
