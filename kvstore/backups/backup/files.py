"""The names of a backup's files, and the read-only store that reads them from a tar without unpacking it.

Invariant: a tar may contain only regular files with backup file names, each once.
Invariant: tar extensions (links, long names, sparse files) are rejected, so each header is one block and a malformed
           archive cannot force large allocations.
"""

import os
import re
import tarfile
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import IO

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.backup.encryption import Keys
from kvstore.backups.backup.store import (
    READ_BYTES,
    DirectoryStore,
    EncryptedStore,
    Store,
    StoreError,
    Upload,
    disk_errors,
    is_listed,
    not_found,
)
from kvstore.base.decoding import COMPRESSORS, file_type

MANIFEST = "manifest.json"
PIECE = re.compile(r"piece-([0-9]{6})(-[0-9a-f]{16})?\.kvb")  # in a bucket, with the id of the run that wrote it
SNAPSHOTS = "snapshots.json"  # the tokens of an unfinished backup


def open_backup(path: Path, keys: Keys | None = None) -> Store:
    """`path` is a directory or a tar file."""
    return EncryptedStore(TarStore(path) if path.is_file() else DirectoryStore(path), keys)


def holds_backup(store: Store) -> bool:
    """Also true of an unfinished one."""
    return MANIFEST in store.list(MANIFEST) or any(map(PIECE.fullmatch, store.list("piece-")))


class TarStore:
    """Reading also raises BackupDamaged for an invalid tar."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self, name: str) -> Iterator[bytes]:
        if name not in self._members:
            raise not_found(name)
        offset, left = self._members[name]
        with disk_errors(self.path, reading=True), self.path.open("rb", buffering=0) as file:
            file.seek(offset)
            while data := file.read(min(READ_BYTES, left)):
                left -= len(data)
                yield data

    def folders(self, prefix: str = "") -> list[str]:
        return []

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        return sorted(name for name in self._members if is_listed(name, prefix, start, end))

    def upload(self, name: str) -> Upload:
        raise StoreError(f"{self.path} is read-only")

    def delete(self, name: str) -> None:
        raise StoreError(f"{self.path} is read-only")

    def clean(self, older_than_seconds: float = 0.0) -> int:
        return 0

    @cached_property
    def _members(self) -> dict[str, tuple[int, int]]:
        """(offset, size) of each."""
        found: dict[str, tuple[int, int]] = {}
        with disk_errors(self.path, reading=True), self.path.open("rb") as file:
            end, head = os.fstat(file.fileno()).st_size, file.peek(tarfile.BLOCKSIZE)
            if program := COMPRESSORS.get(file_type(head)):  # its files could not be read out of order
                raise StoreError(f"{self.path} is compressed: unpack it with {program} -d first")
            while (member := self._header(file)) is not None:
                if member.isdir() and member.name == "." and not found:  # from `tar -C BACKUP .`
                    continue
                member.name = member.name.removeprefix("./")
                if member.type not in (tarfile.REGTYPE, tarfile.AREGTYPE) or not _is_name(member.name):
                    raise BackupDamaged(f"{self.path} holds {member.name!r}, which is not part of a backup")
                if member.name in found:
                    raise BackupDamaged(f"{self.path} holds {member.name} twice")
                begin = file.tell()
                if not 0 <= member.size <= end - begin:
                    raise BackupDamaged(f"{self.path} is truncated in {member.name}")
                found[member.name] = begin, member.size
                file.seek(begin + -(-member.size // tarfile.BLOCKSIZE) * tarfile.BLOCKSIZE)
        return found

    def _header(self, file: IO[bytes]) -> tarfile.TarInfo | None:
        """The next one; None at the end, which is two blocks of zeros."""
        at = file.tell()
        block = file.read(tarfile.BLOCKSIZE)
        if not any(block):
            if len(block) + len(file.read(tarfile.BLOCKSIZE)) < 2 * tarfile.BLOCKSIZE:
                raise BackupDamaged(f"{self.path} is truncated: its end is missing")
            return None
        try:
            return tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        except tarfile.HeaderError as error:
            raise BackupDamaged(f"{self.path} is not a tar file, or is corrupt at byte {at:,}: {error}") from None


def _is_name(name: str) -> bool:
    return name == MANIFEST or PIECE.fullmatch(name) is not None
