"""When a disk counts as full or as nearly full.

It is full below the *floor*, which is what a node needs to finish its writes and to compact. Earlier thresholds are
fractions, so that they leave time to react. They apply to no more of a disk than can matter to the node: it may share
terabytes with other programs.

Invariant: a disk is nearly full before it is full.
"""

import msgspec

from kvstore.base import documents
from kvstore.base.limits import GIB, MIB

FLOOR_BYTES = 1 * GIB  # the default
SMALL_DISK_BYTES = 4 * GIB  # on a smaller one, the default floor and the reserve shrink in proportion
COUNTED_BYTES = 100 * GIB  # of a larger disk, fractions apply to this much,
COUNTED_FILES_FACTOR = 10  # or to this many times the node's files
LOW_FRACTION = 0.15
LOW_FLOOR_FACTOR = 1.5
OVERDRAFT_FLOOR_FACTOR = 0.25  # below one half, which free pages may make up when the disk becomes full
UNFLUSHED_COPIES = 2  # such a write may have to reach both the log's file and the state file


def for_disk(size: int, disk_bytes: int) -> int:
    return size * min(disk_bytes, SMALL_DISK_BYTES) // SMALL_DISK_BYTES


def floor_bytes(disk_bytes: int, setting: int | None) -> int:
    return for_disk(FLOOR_BYTES, disk_bytes) if setting is None else setting


def counted_bytes(disk_bytes: int, own_bytes: int = 0) -> int:
    """The size to which thresholds that are fractions apply."""
    return min(disk_bytes, max(COUNTED_BYTES, COUNTED_FILES_FACTOR * own_bytes))


class DiskSpace(msgspec.Struct):
    """A node's latest look at its disk. All are 0 before the first."""

    free_bytes: int = 0
    size_bytes: int = 0
    floor_bytes: int = 0
    counted_bytes: int = 0
    unflushed_bytes: int = 0  # of the writes that the node has admitted, but whose space it has yet to take
    lent_bytes: int = 0  # admitted on the overdraft since this look

    @property
    def low_bytes(self) -> int:
        """With less free space, the disk is nearly full."""
        return int(max(LOW_FRACTION * self.counted_bytes, LOW_FLOOR_FACTOR * self.floor_bytes))

    @property
    def overdraft_bytes(self) -> int:
        """How much begun work may still use below the floor; see server/replica/disk_limit.py."""
        left = min(self.free_bytes - UNFLUSHED_COPIES * self.unflushed_bytes, self.floor_bytes)
        return max(0, left - int(OVERDRAFT_FLOOR_FACTOR * self.floor_bytes))

    @property
    def shortage(self) -> str:
        free, floor = self.free_bytes // MIB, self.floor_bytes // MIB
        return f"{free:,} MiB are free, and it needs {floor:,} MiB (--min-free-bytes) beyond its pending writes"

    def describe(self) -> documents.DiskRoom:
        return {
            "free_bytes": self.free_bytes,
            "size_bytes": self.size_bytes,
            "floor_bytes": self.floor_bytes,
            "low_bytes": self.low_bytes,
            "overdraft_bytes": self.overdraft_bytes,
        }
