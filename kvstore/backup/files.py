"""Reads a backup's files from a directory, or from a tar without unpacking it.

Invariant: a tar may contain only regular files with backup file names, each once.
Invariant: tar extensions (links, long names, sparse files) are rejected, so each header is one block and a malformed
           archive cannot force large allocations.
"""

from __future__ import annotations

import errno
import os
import re
import tarfile
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import IO

from kvstore.backup.encryption import Keys, decrypt
from kvstore.backup.frames import BackupDamaged
from kvstore.base.limits import MIB

MANIFEST = "manifest.json"
PIECE = re.compile(r"piece-([0-9]{6})\.kvb")
READ_BYTES = 1 * MIB


class BackupFiles:
    """`path` is a directory or a tar file. It is not accessed until the first `read`."""

    def __init__(self, path: Path, keys: Keys | None = None) -> None:
        self.path = path
        self._keys = keys

    def read(self, name: str) -> Iterator[bytes]:
        """Yield the plaintext in chunks. Raises BackupDamaged, KeyMismatch or OSError."""
        return decrypt(self.read_stored(name), name, self._keys)

    def read_stored(self, name: str) -> Iterator[bytes]:
        """Yield the file in chunks. Raises BackupDamaged for an invalid tar, or OSError."""
        if not self.path.is_file():
            with (self.path / name).open("rb", buffering=0) as file:
                while data := file.read(READ_BYTES):
                    yield data
            return
        if name not in self._members:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        offset, left = self._members[name]
        with self.path.open("rb", buffering=0) as file:
            file.seek(offset)
            while data := file.read(min(READ_BYTES, left)):
                left -= len(data)
                yield data

    @cached_property
    def _members(self) -> dict[str, tuple[int, int]]:
        """(offset, size) of each."""
        found: dict[str, tuple[int, int]] = {}
        with self.path.open("rb") as file:
            end = os.fstat(file.fileno()).st_size
            while (member := self._header(file)) is not None:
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
