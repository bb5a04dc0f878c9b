"""Encrypts an archive's files again with the first key, so that the other keys can be dropped.

Invariant: a file is replaced atomically, and only after all of it was authenticated. Its plaintext, which is what
           manifests have checksums of, does not change.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from kvstore.archive.catalog import Archive, NoArchive
from kvstore.archive.cuts import CLUSTER, cut_name
from kvstore.archive.histories import folder_of, histories_in
from kvstore.archive.ownership import is_followed
from kvstore.backup.encryption import KeyMismatch, Keys, key_id_of
from kvstore.backup.fetch import Blocking
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.store import Backend, EncryptedStore, EncryptedUpload


async def has_outdated_follower(backend: Backend, keys: Keys, blocking: Blocking, now_ms: int) -> bool:
    """Whether a running follower lacks the first key. It could not go on once its files had that key."""
    for history, store in (await blocking(partial(histories_in, EncryptedStore(backend, keys)))).items():
        with suppress(NoArchive, BackupDamaged, KeyMismatch, FileNotFoundError):  # the conversion reports such files
            archive = Archive(store)
            newest = await blocking(archive.intact_cluster)  # every follower writes one at its start
            name = folder_of(history) + cut_name(CLUSTER, newest.number)
            key = await blocking(partial(_key_of, backend, name))
            if key != keys.ids[0] and await is_followed(archive, newest, blocking, now_ms):
                return True
    return False


def keys_in_use(backend: Backend, keys: Keys | None) -> Keys | None:
    """For a guest, which must write what the follower can read and not revive an old key. Blocks.

    The first key is the one of the latest ClusterManifest: every follower writes one at its start.
    """
    if keys is None or len(keys.ids) == 1:
        return keys
    found = []
    for history, store in histories_in(EncryptedStore(backend, keys)).items():
        with suppress(NoArchive, BackupDamaged, KeyMismatch, FileNotFoundError):  # the guest reports these
            newest = Archive(store).intact_cluster()
            key = _key_of(backend, folder_of(history) + cut_name(CLUSTER, newest.number))
            found.append((not newest.successor, newest.time_ms, key or ""))
    return keys.with_first(max(found)[2]) if found else keys


def _key_of(backend: Backend, name: str) -> str | None:
    return key_id_of(backend.read(name))


def rekey_file(backend: Backend, name: str, keys: Keys) -> bool:
    """Whether the file had another key. Raises StoreError, KeyMismatch or BackupDamaged, and leaves the file."""
    try:
        if _key_of(backend, name) == keys.ids[0]:
            return False
        with EncryptedUpload(backend.replace(name), name, keys) as upload:
            for data in EncryptedStore(backend, keys).read(name):
                upload.write(data)
            upload.commit()
    except FileNotFoundError:  # pruned meanwhile
        return False
    return True
