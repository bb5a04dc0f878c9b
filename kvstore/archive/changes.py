"""Collects the changes of many increments, and returns each key's newest one in key order: an external merge sort.

Changes are held in memory up to a limit, and then written to a temporary file as a sorted run.

Invariant: memory holds about `memory_bytes` of changes, plus one block per run.
Invariant: fewer than FAN_IN runs exist per level, so open files grow with the logarithm of the data.
Invariant: a temporary file is encrypted under a key that exists only in memory, and is gone when the process ends.
"""

from __future__ import annotations

import heapq
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvstore.base.limits import KIB, MIB

Row = tuple[bytes, bytes, int, int]
"""Stored key, stored record (empty for a tombstone), milliseconds left and lease (0 = none)."""

MEMORY_BYTES = 48 * MIB
ROW_OVERHEAD_BYTES = 240  # of the tuple, its members and its slot in a dict
BLOCK_BYTES = 128 * KIB
FAN_IN = 16

_key_of = itemgetter(0)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Row]).decode


class ScratchFailed(Exception):
    """A temporary file cannot be written or read. This says nothing about the archive."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"cannot use a temporary file (TMPDIR chooses the directory): {cause}")


def newest(sources: Sequence[Iterable[Row]]) -> Iterator[Row]:
    """Merge sorted sources, given newest first, and keep the first row of each key."""
    last = None
    for row in heapq.merge(*sources, key=_key_of):  # stable: of equal keys, the earlier source's comes first
        if row[0] != last:
            last = row[0]
            yield row


def blocks_of(rows: Iterable[Row], bytes_max: int, rows_max: int) -> Iterator[list[Row]]:
    """Nonempty lists, each of which exceeds `bytes_max` by at most one row."""
    block: list[Row] = []
    size = 0
    for row in rows:
        block.append(row)
        size += len(row[0]) + len(row[1])
        if size >= bytes_max or len(block) >= rows_max:
            yield block
            block, size = [], 0
    if block:
        yield block


class Changes:
    """Call `close` when done. Methods raise ScratchFailed."""

    def __init__(self, memory_bytes: int = MEMORY_BYTES) -> None:
        self._memory_bytes = memory_bytes
        self._held: dict[bytes, Row] = {}
        self._held_bytes = 0
        self._runs: list[_Run] = []  # oldest first

    def add(self, rows: Iterable[Row]) -> None:
        """The rows replace those added earlier."""
        held = self._held
        for row in rows:
            key = row[0]
            old = held.get(key)
            held[key] = row
            self._held_bytes += len(row[1]) + (len(key) + ROW_OVERHEAD_BYTES if old is None else -len(old[1]))
            if self._held_bytes > self._memory_bytes:
                self.spill()

    def spill(self) -> None:
        """Move the changes out of memory."""
        if not self._held:
            return
        runs = self._runs
        runs.append(_Run(self._sorted(), level=0))
        self._held.clear()
        self._held_bytes = 0
        while len(runs) >= FAN_IN and runs[-FAN_IN].level == runs[-1].level:
            parts = runs[-FAN_IN:]
            runs[-FAN_IN:] = [_Run(newest(parts[::-1]), level=parts[0].level + 1)]
            for part in parts:
                part.close()

    def sources(self) -> list[Iterable[Row]]:
        """For `newest`. Tombstones are included."""
        return [self._sorted(), *reversed(self._runs)]

    def _sorted(self) -> list[Row]:
        return sorted(self._held.values(), key=_key_of)

    def close(self) -> None:
        self._held.clear()
        while self._runs:
            self._runs.pop().close()


class _Run:
    """Sorted rows in a temporary file. They can be read any number of times."""

    def __init__(self, rows: Iterable[Row], *, level: int) -> None:
        self.level = level
        self._cipher = AESGCM(AESGCM.generate_key(256))
        self._sizes: list[int] = []  # of the blocks
        try:
            self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - open until `close`
        except OSError as error:
            raise ScratchFailed(error.strerror or str(error)) from None
        try:
            self._write(rows)
        except BaseException:
            self.close()
            raise

    def _write(self, rows: Iterable[Row]) -> None:
        for block in blocks_of(rows, BLOCK_BYTES, BLOCK_BYTES // ROW_OVERHEAD_BYTES):
            data = self._cipher.encrypt(_nonce(len(self._sizes)), _encode(block), None)
            self._sizes.append(len(data))
            try:
                while data:
                    data = data[self._file.write(data) :]
            except OSError as error:
                raise ScratchFailed(error.strerror or str(error)) from None

    def __iter__(self) -> Iterator[Row]:
        offset = 0
        for number, size in enumerate(self._sizes):
            try:
                self._file.seek(offset)
                rows = _decode(self._cipher.decrypt(_nonce(number), self._file.read(size), None))
            except (OSError, InvalidTag) as error:
                raise ScratchFailed(str(error) or "it was changed") from None
            offset += size
            yield from rows

    def close(self) -> None:
        self._file.close()


def _nonce(block: int) -> bytes:
    """Unique, because each run has its own key."""
    return block.to_bytes(12)
