"""In-memory journal segments that simulate power failures.

Invariant: synced data survives. A crash keeps an arbitrary subset of the unsynced blocks, each one whole.
"""

from zlib import crc32

from jepsen.memory.environment import PowerCut
from kvstore.storage.log.journal import BLOCK_BYTES


class MemoryFiles:
    """Implements `journal.JournalFiles`. The bytes outlive the stores that use them."""

    def __init__(self) -> None:
        self.segments: list[bytearray] = []  # as the process sees them
        self._pending: list[tuple[int, int, bytes]] = []  # (segment, offset, previous content), oldest first
        self.commits_left: int | None = None  # syncs until a simulated crash; None = unlimited

    def sizes(self) -> list[int]:
        return [len(segment) for segment in self.segments]

    def add(self) -> None:
        self.segments.append(bytearray())

    def read(self, segment: int, bytes_max: int | None = None) -> bytes:
        return bytes(self.segments[segment][:bytes_max])

    def write(self, segment: int, offset: int, data: bytes) -> None:
        content = self.segments[segment]
        for at in range(0, len(data), BLOCK_BYTES):
            begin = offset + at
            block = data[at : at + BLOCK_BYTES]
            self._pending.append((segment, begin, bytes(content[begin : begin + len(block)])))
            content[begin : begin + len(block)] = block

    def fill(self, segment: int, offset: int, size: int) -> None:
        self.write(segment, offset, bytes(size))

    def truncate(self, segment: int, size: int) -> None:
        del self.segments[segment][size:]

    def sync(self, segment: int) -> None:
        if self.commits_left == 0:
            raise PowerCut
        if self.commits_left is not None:
            self.commits_left -= 1
        self._pending = [write for write in self._pending if write[0] != segment]

    def lose_power(self) -> None:
        """Keep or revert each unsynced block, regardless of write order."""
        kept: set[tuple[int, int]] = set()
        for segment, offset, before in reversed(self._pending):
            content = self.segments[segment]
            block = content[offset : offset + BLOCK_BYTES]
            if (segment, offset) in kept or crc32(block) & 1:
                kept.add((segment, offset))
            else:
                content[offset : offset + len(block)] = before.ljust(len(block), b"\0")
        self._pending.clear()
        self.commits_left = None

    def wipe(self) -> None:
        self.segments.clear()
        self._pending.clear()

    def close(self) -> None: ...
