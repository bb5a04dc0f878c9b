"""The external merge sort: collects rows, such as those of many increments, and returns each key's newest in key order.

Changes are held in memory up to a limit, and then written to a temporary file as a sorted run.

Invariant: memory holds about `memory_bytes` of changes, plus one block per run.
Invariant: fewer than `fan_in` runs exist per level, so open files grow with the logarithm of the data.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import itemgetter

from kvstore.backup_format.scratch import Folder, Scratch
from kvstore.backup_format.scratch import ScratchFailed as ScratchFailed
from kvstore.base.limits import KIB, MIB

Row = tuple[bytes, bytes, int, int]
"""Stored key, stored record (empty for a tombstone), milliseconds left and lease (0 = none)."""

MEMORY_BYTES = 48 * MIB
ROW_OVERHEAD_BYTES = 240  # of the tuple, its members and its slot in a dict
BLOCK_BYTES = 128 * KIB
FAN_IN = 16

_key_of = itemgetter(0)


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

    def __init__(self, memory_bytes: int = MEMORY_BYTES, folder: Folder | None = None, fan_in: int = FAN_IN) -> None:
        self._fan_in = fan_in
        self._folder = folder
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
        runs, fan_in = self._runs, self._fan_in
        runs.append(_Run(self._sorted(), self._folder, level=0))
        self._held.clear()
        self._held_bytes = 0
        while len(runs) >= fan_in and runs[-fan_in].level == runs[-1].level:
            parts = runs[-fan_in:]
            runs[-fan_in:] = [_Run(newest(parts[::-1]), self._folder, level=parts[0].level + 1)]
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

    def __init__(self, rows: Iterable[Row], folder: Folder | None, *, level: int) -> None:
        self.level = level
        self._file = Scratch(list[Row], folder)
        try:
            for block in blocks_of(rows, BLOCK_BYTES, BLOCK_BYTES // ROW_OVERHEAD_BYTES):
                self._file.write(block)
        except BaseException:
            self.close()
            raise

    def __iter__(self) -> Iterator[Row]:
        return chain.from_iterable(self._file)

    def close(self) -> None:
        self._file.close()
