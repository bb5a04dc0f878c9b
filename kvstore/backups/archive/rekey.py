"""Encrypts an archive's files again with the first key, so that the other keys can be dropped.

Invariant: a file is replaced atomically, and only after all of it was authenticated. Its plaintext, which is what
           manifests have checksums of, does not change.
"""

from contextlib import suppress
from functools import partial

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.catalog import Archive, NoArchive
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, cut_name
from kvstore.backups.archive.histories import folder_of, histories_in
from kvstore.backups.archive.location import is_followed
from kvstore.backups.backup.encryption import KeyMismatch, Keys, key_id_of
from kvstore.backups.backup.fetch import Blocking
from kvstore.backups.backup.store import Backend, EncryptedStore, EncryptedUpload, write_file

_UNREADABLE = (NoArchive, BackupDamaged, KeyMismatch, FileNotFoundError)  # the conversion or the cut reports these


async def has_outdated_follower(backend: Backend, keys: Keys, blocking: Blocking) -> bool:
    """Whether a running follower lacks the first key. It could not go on once its files had that key."""
    for archive, newest, key in await blocking(partial(_followers_keys, backend, keys)):
        with suppress(*_UNREADABLE):
            if key != keys.ids[0] and await is_followed(archive, newest, blocking):
                return True
    return False


def keys_in_use(backend: Backend, keys: Keys | None) -> Keys | None:
    """For a guest, which must write what the follower can read and not revive an old key. Blocks."""
    if keys is None or len(keys.ids) == 1:
        return keys
    found = [(not newest.successor, newest.time_ms, key or "") for _, newest, key in _followers_keys(backend, keys)]
    return keys.with_first(max(found)[2]) if found else keys


def _followers_keys(backend: Backend, keys: Keys) -> list[tuple[Archive, ClusterManifest, str | None]]:
    """Each history's newest ClusterManifest and the id of its key. Every follower writes one at its start."""
    found = []
    for history, store in histories_in(EncryptedStore(backend, keys)).items():
        with suppress(*_UNREADABLE):
            newest = (archive := Archive(store)).intact_cluster()
            found.append((archive, newest, _key_of(backend, folder_of(history) + cut_name(CLUSTER, newest.number))))
    return found


def _key_of(backend: Backend, name: str) -> str | None:
    return key_id_of(backend.read(name))


def rekey_file(backend: Backend, name: str, keys: Keys) -> bool:
    """Whether the file had another key. Raises StoreError, KeyMismatch or BackupDamaged, and leaves the file."""
    try:
        if _key_of(backend, name) == keys.ids[0]:
            return False
        write_file(
            lambda: EncryptedUpload(backend.replace(name), name, keys),
            partial(EncryptedStore(backend, keys).read, name),
        )
    except FileNotFoundError:  # pruned meanwhile
        return False
    return True
