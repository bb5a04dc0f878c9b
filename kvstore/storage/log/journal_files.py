"""Journal segments as files: DIR/log/journal-0, journal-1, ...

Invariant: a write completes or raises. After `sync`, the file's content, name and length are durable.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from kvstore.base.damage import JOURNAL_FILE
from kvstore.base.limits import KIB, MIB
from kvstore.storage.errors import UNREADABLE, DirectoryLost
from kvstore.storage.held_path import HeldPath
from kvstore.storage.syscalls import drop_cache, prefetch, sync_data, sync_file, sync_path
from kvstore.system.presence import is_absent
from kvstore.system.private_files import FILE_MODE

_PREFIX = "journal-"
_COPY = "restored-segment"
_COPY_BYTES = MIB
_PAGE_BYTES = 4 * KIB
_PREFETCH_BYTES = 128 * KIB  # Linux's default readahead limit


class FolderFiles:
    """Implements `journal.JournalFiles`."""

    def __init__(self, folder: Path) -> None:
        """Raises OSError."""
        self._folder = folder
        self._descriptors: list[int] = []
        self._held: list[HeldPath] = []
        try:
            while not is_absent(self._path(len(self._descriptors))):
                self._open(os.O_RDWR)
        except OSError:
            self.close()
            raise

    def _path(self, segment: int) -> Path:
        return self._folder / f"{_PREFIX}{segment}"

    def _open(self, flags: int) -> None:
        path = self._path(len(self._descriptors))
        self._descriptors.append(os.open(path, flags | os.O_CLOEXEC, FILE_MODE))
        self._held.append(HeldPath(path))

    def sizes(self) -> list[int]:
        return [os.fstat(descriptor).st_size for descriptor in self._descriptors]

    def add(self) -> None:
        self._open(os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        sync_path(self._folder)

    def read(self, segment: int, bytes_max: int | None = None) -> bytes:
        """Raises DirectoryLost. To skip a bad sector would make a loss permanent that a later read could avoid."""
        path = self._path(segment)
        try:
            content = path.read_bytes() if bytes_max is None else os.pread(self._descriptors[segment], bytes_max, 0)
        except OSError as error:
            if error.errno in UNREADABLE:
                raise DirectoryLost(f"{path} cannot be read: {error}", file=f"{JOURNAL_FILE}-{segment}") from error
            raise
        drop_cache(self._descriptors[segment])  # see `fill`
        return content

    def fill(self, segment: int, offset: int, size: int) -> None:
        """Extend the file with zeros, in few calls because each one waits for the GIL.

        A large write makes Linux cache large folios, and each small write then dirties a whole folio. So the last page
        goes first, and the hole before it is cached as single pages, which takes no disk reads.
        """
        hole = max(size - _PAGE_BYTES, 0)
        self.write(segment, offset + hole, bytes(size - hole))
        for at in range(offset, offset + hole, _PREFETCH_BYTES):
            prefetch(self._descriptors[segment], at, _PREFETCH_BYTES)
        self.write(segment, offset, bytes(hole))

    def write(self, segment: int, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptors[segment], data, offset)
        while written < len(data):
            written += os.pwrite(self._descriptors[segment], memoryview(data)[written:], offset + written)

    def truncate(self, segment: int, size: int) -> None:
        os.ftruncate(self._descriptors[segment], size)

    def sync(self, segment: int) -> None:
        sync_data(self._descriptors[segment])

    def lost(self) -> list[int]:
        """The open segments that were deleted or replaced."""
        return [segment for segment, path in enumerate(self._held) if path.is_lost()]

    def restore(self, segments: Sequence[int]) -> None:
        """Continue on copies of these open segments, under their names. A crash leaves each one whole or missing."""
        for segment in segments:
            descriptor, copy = self._descriptors[segment], self._folder / _COPY
            with open(os.open(copy, os.O_RDWR | os.O_CREAT | os.O_TRUNC, FILE_MODE), "r+b") as file:
                while data := os.pread(descriptor, _COPY_BYTES, file.tell()):
                    file.write(data)
                file.flush()
                sync_file(file.fileno())
                copy.replace(self._path(segment))
                os.dup2(file.fileno(), descriptor, inheritable=False)
            self._held[segment].renew()
        sync_path(self._folder)

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.pop())
