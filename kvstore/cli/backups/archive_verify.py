"""`kvctl archive verify`."""

import asyncio
from collections.abc import Collection

import click

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.catalog import Archive, NoArchive
from kvstore.backups.archive.histories import FIRST, histories_in
from kvstore.backups.archive.verify import Report, Verification
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.encryption import KeyMismatch, WrongKey
from kvstore.backups.backup.store import Store
from kvstore.backups.restore.archive_source import parallel_for
from kvstore.backups.restore.cuts import stop_if_interrupted
from kvstore.base.text import bytes_text, counted
from kvstore.cli.backups.backup import SHOWN_MAX
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.progress import ProgressLine
from kvstore.cli.render import note, print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed

NEW_KEYSPACE_SECONDS = 3.0


@click.command("verify", short_help="Check every manifest, link and checksum of an archive.")
@click.argument("url", metavar="URL")
@history_option
@storage_options
@kvctl_command
async def verify_command(target: Target, url: str, storage: Storage, history: str | None) -> None:
    """Read the whole archive, and check that every cut can be restored.

    No cluster is needed, and a follower may be running. Exits with 0 if the archive is valid; otherwise prints the
    problems and exits with 1. A gap is not a problem, but a keyspace without any cut is.
    """
    stores = {history: storage.open_history(url, history)} if history else histories_in(storage.open(url))
    stores = stores or {FIRST: storage.open(url)}
    report, without_cut = await _verify_all(url, stores)
    problems = report.problems
    gaps = None if problems else sum(span.gap is not None for one in stores.values() for span in Archive(one).spans())
    if target.json:
        print_json(
            {
                "url": url,
                "sound": not problems and not without_cut,
                "problems": problems,
                "without_cut": without_cut,
                "keyspaces": report.series,
                "cuts": report.cuts,
                "gaps": gaps,
                "pieces": report.pieces,
                "unlisted_pieces": report.unlisted,
                "records": report.records,
                "file_bytes": report.file_bytes,
            }
        )
    else:
        for problem in problems[:SHOWN_MAX]:
            click.echo(problem if problem.isprintable() else ascii(problem))
    if report.damage:
        count = counted(len(problems), "problem")
        hint = f"{counted(len(report.wrong_key), 'file')} needed another key" if report.wrong_key else ""
        raise CommandFailed("DAMAGED", f"{url} is not a valid archive ({count}): {report.damage[0]}", hint=hint)
    if report.wrong_key:
        raise CommandFailed(WrongKey.code, report.wrong_key[0], hint="add that key to the key file, and verify again")
    if without_cut:
        message = f"{url} has no cut of {', '.join(without_cut[:SHOWN_MAX])}: the first base is incomplete or lost"
        raise CommandFailed("INCOMPLETE", message, hint="all else is valid; a running follower may still be reading it")
    if not target.json:
        click.echo(
            f"{url} is valid: {counted(report.cuts, 'cut')} of {counted(len(report.names), 'keyspace')}, "
            f"{bytes_text(report.file_bytes)} in {counted(report.pieces, 'piece')}"
        )
        if gaps:
            note(f"it has {counted(gaps, 'gap')}; see kvctl archive list")
        if report.unlisted:
            note(f"not checked: {counted(report.unlisted, 'piece')} that no manifest lists")


async def _verify_all(url: str, stores: dict[str, Store]) -> tuple[Report, list[str]]:
    """Returns the report and, if it has no problems, the keyspaces without a cut.

    Invariant: a keyspace counts as having a cut only if it had one before the files were listed, so that it was read.
    """
    try:
        without_cut = await _without_cut(stores.values())
    except BackupDamaged, KeyMismatch, NoArchive:
        if (report := verify_histories(url, stores, Report())).problems:
            return report, []
        without_cut = await _without_cut(stores.values())  # a follower has only just created the archive
    report = verify_histories(url, stores, Report())
    return report, [] if report.problems else without_cut


async def _without_cut(stores: Collection[Store]) -> list[str]:
    """The keyspaces that a restore would lack. A follower gets a moment to store a new one."""
    views = [ArchiveView(store) for store in stores]
    missing = {name for view in views if not view.cluster_at().successor for name in view.without_cut()}
    if missing:
        await asyncio.sleep(NEW_KEYSPACE_SECONDS)
        missing &= {name for store in stores for name in ArchiveView(store).without_cut()}
    return sorted(missing)


def verify_histories(url: str, stores: dict[str, Store], report: Report) -> Report:
    """Add the results to the report, and return it."""
    for one, store in stores.items():
        _verify(url, store, report, "" if one == FIRST else f"history {one}: ")
    return report


def _verify(url: str, store: Store, report: Report, label: str) -> None:
    """Add one history's results to the report."""
    verification = Verification(store, parallel_for(url), report, label)
    with ProgressLine("verifying", total_bytes=verification.files) as progress:

        def advance(records: int, _size: int) -> None:
            stop_if_interrupted()
            progress.advance(keys=records, position=verification.files_done)

        try:
            verification.run(advance)
        except NoArchive:
            raise CommandFailed("NOT_FOUND", f"there is no archive at {url}", exit_code=failure.NOT_FOUND) from None
