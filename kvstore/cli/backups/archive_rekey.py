"""`kvctl archive rekey`.

Invariant: the old keys are called unnecessary only after the whole archive was read without them. A listing alone would
           miss the files of a disk that is not mounted.
"""

import functools

import click

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.histories import FIRST, histories_in, is_of_a_history
from kvstore.backups.archive.rekey import has_outdated_follower, rekey_file
from kvstore.backups.archive.verify import Report
from kvstore.backups.backup.encryption import KeyMismatch, Keys
from kvstore.backups.backup.files import holds_backup
from kvstore.backups.backup.store import Backend, EncryptedStore, Store
from kvstore.backups.restore.source import checked
from kvstore.base.text import counted
from kvstore.cli.backups.archive_verify import verify_histories
from kvstore.cli.backups.storage_options import Storage, storage_options
from kvstore.cli.progress import ProgressLine
from kvstore.cli.render import print_json, warn
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote.failure import CommandFailed
from kvstore.system.threads import in_daemon_thread


@click.command("rekey", short_help="Encrypt an archive again with the first key.")
@click.argument("url")
@storage_options
@kvctl_command
async def rekey(target: Target, url: str, storage: Storage) -> None:
    """Encrypt every file of the archive at URL with the first key of --encryption-key-file.

    Restart the follower with that key file first. The command succeeds once it has verified the archive with that key
    alone. Safe to interrupt and rerun. No cluster is needed, unless the bucket has no conditional writes.
    """
    keys = storage.keys
    if keys is None:
        raise click.UsageError("rekey needs --encryption-key-file, with the new key first and the old ones below it")
    backend = storage.backend(url)
    files, changed = await _convert_all(backend, url, keys)
    if problems := _problems_of(url, EncryptedStore(backend, keys.only_first())):
        message = f"the files at {url} are converted, but fail verification: {problems[0]}"
        hint = "keep the old keys, which missing files may need; run the command again once those are back"
        raise CommandFailed("DAMAGED", message, hint=hint, fields={"problems": problems})
    if target.json:
        print_json({"url": url, "key": keys.ids[0], "files": files, "changed": changed})
    else:
        click.echo(f"{url} needs only key {keys.ids[0]}: {changed:,} of {counted(files, 'file')} encrypted again")


def _problems_of(url: str, store: Store) -> list[str]:
    if holds_backup(store):
        return checked(store, ProgressLine)[1]
    return verify_histories(url, histories_in(store) or {FIRST: store}, Report(ignores_strays=True)).problems


def _outdated_follower() -> CommandFailed:
    hint = "restart the follower with this key file, then run the command again"
    return CommandFailed("REFUSED", "a follower still encrypts with an earlier key", hint=hint)


async def _convert_all(backend: Backend, url: str, keys: Keys) -> tuple[int, int]:
    """The number of files, and of those that had another key."""
    names = await in_daemon_thread(backend.list)
    if not names:
        raise CommandFailed("INVALID", f"{url} holds no archive")
    if await has_outdated_follower(backend, keys, in_daemon_thread):
        raise _outdated_follower()
    problems: list[KeyMismatch | BackupDamaged] = []
    is_archive = any(map(is_of_a_history, names))
    foreign: list[str] = []

    async def convert(name: str) -> bool:
        try:
            return await in_daemon_thread(functools.partial(rekey_file, backend, name, keys))
        except (KeyMismatch, BackupDamaged) as error:  # one bad file must not keep the others on an old key
            if is_archive and not is_of_a_history(name):
                foreign.append(name)
            else:
                problems.append(error.with_traceback(None))
            return False

    changed = 0
    with ProgressLine("encrypting", total_keys=len(names), unit="files") as progress:
        for name in names:
            changed += await convert(name)
            progress.advance(keys=1, position=0)
    added = sorted(set(await in_daemon_thread(backend.list)) - set(names))
    if any([await convert(name) for name in added]):
        raise _outdated_follower()
    if foreign:
        left = counted(len(foreign), "file")
        warn(f"left {left} unchanged, as no part of the archive; the first is {foreign[0]}")
    if problems:
        first = problems[0]
        code = first.code if isinstance(first, KeyMismatch) else "DAMAGED"
        message = f"{counted(len(problems), 'file')} of {len(names):,} could not be converted: {first}"
        raise CommandFailed(code, message, fields={"problems": [str(one) for one in problems]})
    return len(names), changed
