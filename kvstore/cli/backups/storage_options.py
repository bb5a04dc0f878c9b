"""The options that say how to reach and decrypt a backup or an archive."""

import functools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import click

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.histories import histories_in
from kvstore.backups.backup.encryption import InvalidKeyFile, KeyMismatch, Keys
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.store import Backend, EncryptedStore, Store
from kvstore.cli.backups.write_lock import lock_in_cluster
from kvstore.cli.target import Target, target_of
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed


def _load_keys(_context: click.Context, _parameter: click.Parameter, path: str | None) -> Keys | None:
    try:
        return None if path is None else Keys.load(path)
    except InvalidKeyFile as error:
        raise click.BadParameter(f"{error}. Create a key with: openssl rand -hex 32") from None


encryption_option = click.option(
    "--encryption-key-file",
    "keys",
    metavar="FILE",
    callback=_load_keys,
    help="File with one 32-byte key per line, in hex or base64. The first encrypts; all decrypt.",
)
"""Passes `keys: Keys | None`."""


@dataclass(frozen=True, slots=True)
class Storage:
    target: Target  # the cluster that holds the locks, if a bucket needs any
    keys: Keys | None = None
    s3_endpoint: str | None = None
    s3_instance_role: bool = False

    def backend(self, url: str) -> Backend:
        backend = open_store(url, s3_endpoint=self.s3_endpoint, s3_instance_role=self.s3_instance_role)
        lock_in_cluster(self.target, backend, url)
        return backend

    def open(self, url: str) -> Store:
        """`kvctl_command` reports the StoreError, KeyMismatch or BackupDamaged of any later call."""
        return EncryptedStore(self.backend(url), self.keys)

    def open_history(self, url: str, history: str | None) -> Store:
        """One history of an archive. Blocks. Raises CommandFailed unless `history` names it, or it is the only one."""
        store = self.open(url)
        found = histories_in(store)
        if history is None and len(found) <= 1:
            return next(iter(found.values()), store)
        if history in found:
            return found[history]
        ids = list(found)
        if history is not None:
            message, hint = f"{url} has no history {history!r}", f"it has {', '.join(ids) or 'none'}"
            raise CommandFailed("NOT_FOUND", message, hint=hint, exit_code=failure.NOT_FOUND, fields={"histories": ids})
        message = f"{url} holds several histories: {', '.join(one + _closure(found[one]) for one in ids)}"
        hint = "choose one with --history ID; kvctl archive list shows their clusters and times"
        raise CommandFailed("REFUSED", message, hint=hint, fields={"histories": ids})


def _closure(store: Store) -> str:
    with suppress(BackupDamaged, KeyMismatch):
        if (newest := Archive(store).newest_cluster()) and newest.successor:
            return f" (continued in {newest.successor})"
    return ""


history_option = click.option("--history", metavar="ID", help="The history to use, if the archive has several.")


def storage_options(command: Callable[..., None]) -> Callable[..., None]:
    """Passes `storage: Storage`. Goes above `kvctl_command`."""

    @encryption_option
    @click.option("--s3-endpoint", metavar="URL", help="S3-compatible server. [default: AWS_ENDPOINT_URL, or AWS]")
    @click.option("--s3-instance-role", is_flag=True, help="Allow S3 credentials from the cloud's metadata service.")
    @functools.wraps(command)
    def body(keys: Keys | None, s3_endpoint: str | None, s3_instance_role: bool, **arguments: Any) -> None:
        target = target_of(click.get_current_context())
        command(storage=Storage(target, keys, s3_endpoint, s3_instance_role), **arguments)

    return body
