"""A temporary file for more rows than fit in memory.

Invariant: the file has no name, and is encrypted under a key that exists only in memory. Whatever ends the process, no
           key or value stays readable on disk.
"""

import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvstore.storage.disk_watch import disk_space


class Folder(NamedTuple):
    """A directory to use in place of TMPDIR, on a disk that others need more."""

    path: Path
    keep_free: int  # bytes; with less, reading fails too, so that the file is given up


class ScratchFailed(Exception):
    """A temporary file cannot be written or read. This says nothing about the archive."""

    def __init__(self, cause: OSError | InvalidTag) -> None:
        self.is_full = isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT)
        self.cause = (cause.strerror or str(cause)) if isinstance(cause, OSError) else "it was changed"
        super().__init__(f"cannot use a temporary file (TMPDIR chooses the directory): {self.cause}")


class Scratch[T]:
    """Write all blocks, read them any number of times, and call `close`. Methods raise ScratchFailed."""

    def __init__(self, block: type[T], folder: Folder | None = None) -> None:
        self._folder = folder
        self._decode = msgspec.msgpack.Decoder(block).decode
        self._cipher = AESGCM(AESGCM.generate_key(256))
        self._sizes: list[int] = []  # of the blocks
        self._file: IO[bytes] | None = None

    def write(self, block: T) -> None:
        data = self._cipher.encrypt(_nonce(len(self._sizes)), msgspec.msgpack.encode(block), None)
        self._sizes.append(len(data))
        try:
            self._require_space(len(data))
            if self._file is None:
                path = None if self._folder is None else self._folder.path
                self._file = tempfile.TemporaryFile(buffering=0, dir=path)  # noqa: SIM115 - open until `close`
            while data:
                data = data[self._file.write(data) :]
        except OSError as error:
            raise ScratchFailed(error) from None

    def __iter__(self) -> Iterator[T]:
        offset = 0
        for number, size in enumerate(self._sizes):
            assert self._file is not None
            try:
                self._require_space(0)
                self._file.seek(offset)
                block = self._decode(self._cipher.decrypt(_nonce(number), self._file.read(size), None))
            except (OSError, InvalidTag) as error:
                raise ScratchFailed(error) from None
            offset += size
            yield block

    def _require_space(self, size: int) -> None:
        if self._folder is not None and disk_space(self._folder.path)[0] - size < self._folder.keep_free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _nonce(block: int) -> bytes:
    """Unique, because each file has its own key."""
    return block.to_bytes(12)
