"""Encrypts an archive's files again with the first key, so that the other keys can be dropped.

Invariant: a file is replaced atomically, and only after all of it was authenticated. Its plaintext, which is what
           manifests have checksums of, does not change.
"""

from __future__ import annotations

from kvstore.backup.encryption import Keys, key_id_of
from kvstore.backup.store import Backend, EncryptedStore, EncryptedUpload


def rekey_file(backend: Backend, name: str, keys: Keys) -> bool:
    """Whether the file had another key. Raises StoreError, KeyMismatch or BackupDamaged, and leaves the file."""
    try:
        if key_id_of(backend.read(name)) == keys.ids[0]:
            return False
        with EncryptedUpload(backend.replace(name), name, keys) as upload:
            for data in EncryptedStore(backend, keys).read(name):
                upload.write(data)
            upload.commit()
    except FileNotFoundError:  # pruned meanwhile
        return False
    return True
