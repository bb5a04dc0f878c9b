"""A temporary file for more rows than fit in memory.

Invariant: the file has no name, and is encrypted under a key that exists only in memory. Whatever ends the process, no
           key or value stays readable on disk.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import IO, Generic, TypeVar

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

T = TypeVar("T")


class ScratchFailed(Exception):
    """A temporary file cannot be written or read. This says nothing about the archive."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"cannot use a temporary file (TMPDIR chooses the directory): {cause}")


class Scratch(Generic[T]):
    """Write all blocks, read them any number of times, and call `close`. Methods raise ScratchFailed."""

    def __init__(self, block: type[T]) -> None:
        self._decode = msgspec.msgpack.Decoder(block).decode
        self._cipher = AESGCM(AESGCM.generate_key(256))
        self._sizes: list[int] = []  # of the blocks
        self._file: IO[bytes] | None = None

    def write(self, block: T) -> None:
        data = self._cipher.encrypt(_nonce(len(self._sizes)), msgspec.msgpack.encode(block), None)
        self._sizes.append(len(data))
        try:
            self._file = self._file or tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - open until `close`
            while data:
                data = data[self._file.write(data) :]
        except OSError as error:
            raise ScratchFailed(error.strerror or str(error)) from None

    def __iter__(self) -> Iterator[T]:
        offset = 0
        for number, size in enumerate(self._sizes):
            assert self._file is not None
            try:
                self._file.seek(offset)
                block = self._decode(self._cipher.decrypt(_nonce(number), self._file.read(size), None))
            except (OSError, InvalidTag) as error:
                raise ScratchFailed(str(error) or "it was changed") from None
            offset += size
            yield block

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _nonce(block: int) -> bytes:
    """Unique, because each file has its own key."""
    return block.to_bytes(12)
