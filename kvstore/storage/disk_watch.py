"""Detects a nearly full disk. The node polls before opening its stores and then every second.

Below the floor (storage/disk_space), writes are refused while deletes and configuration changes continue. If space
keeps shrinking, the reserve file is deleted so that flushes and compactions can still run. When space returns, writes
resume first and the reserve is then recreated.

Free pages inside the state file count as free space, so deleting keys helps even when the file cannot be rewritten.
They count for at most half of the floor, because the log and large values may be unable to use them.
Writes that wait for a flush count as used already.

Invariant: `full` does not flap: it clears only at a margin above the floor, or after a defragmentation.
"""

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from kvstore.base.limits import DISK_RESERVE_BYTES, MIB
from kvstore.storage.disk_space import floor_bytes, for_disk
from kvstore.storage.syscalls import allocate
from kvstore.system.presence import is_absent
from kvstore.system.private_files import FILE_MODE

logger = logging.getLogger(__name__)

RESERVE = "reserve"
_MARGIN_FRACTION = 0.1  # of the floor
_FILLING_FRACTION = 0.25  # of the disk
_RESERVE_RETRY_POLLS = 60
_OPENING_BYTES = 32 * MIB  # the stores need this much to open, however low the floor is set


class _HasPath(Protocol):
    @property
    def path(self) -> Path: ...


def disk_space(path: Path) -> tuple[int, int]:
    """(free for this user, total) bytes of the file system. As in the percentage of `df`, blocks that are reserved for
    another user count neither as used nor towards the total."""
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize - _reserved(found)


def reserved_bytes(path: Path) -> int:
    """What `disk_space` leaves out of the total."""
    return _reserved(os.statvfs(path))


def _reserved(found: os.statvfs_result) -> int:
    return max(0, found.f_bfree - found.f_bavail) * found.f_frsize


def free_bytes_wanted(floor: int) -> int:
    """What temporary files must leave free, so that they never make the node refuse writes."""
    return floor + int(floor * _MARGIN_FRACTION)


class DiskWatch:
    def __init__(
        self,
        directory: _HasPath,
        *,
        min_free_bytes: int | None = None,
        reserve_bytes: int = DISK_RESERVE_BYTES,
        space: Callable[[Path], tuple[int, int]] = disk_space,
    ) -> None:
        self._path = directory.path
        self._min_free_bytes = min_free_bytes
        self._reserve_bytes = reserve_bytes
        self._space = space
        self._reserve = self._path / RESERVE
        self._polls_until_retry = 0
        self.full = False
        self.free_bytes = 0  # as of the last poll
        self.room_bytes = 0  # how much of that may be used before the disk counts as full
        self.spare_bytes = 0  # the same for other files than the state file, whose free pages then remain
        self.filling = False  # the room is small for this disk

    def poll(self, reusable_bytes: int = 0, *, unflushed_bytes: int = 0) -> bool:
        """Return whether to refuse writes. Raises OSError if the directory is missing."""
        self.free_bytes, total = self._space(self._path)
        floor, reserve = floor_bytes(total, self._min_free_bytes), for_disk(self._reserve_bytes, total)
        available = self.free_bytes + min(reusable_bytes - unflushed_bytes, floor // 2)
        self.room_bytes = max(0, self.free_bytes - floor)
        self.spare_bytes = max(0, available - floor)
        self.filling = self.room_bytes < total * _FILLING_FRACTION
        if available < floor:
            self.full = True
        elif available >= free_bytes_wanted(floor):
            self.full = False
        needed = max(floor, _OPENING_BYTES)
        if self.free_bytes < min(reserve, needed):
            if not is_absent(self._reserve):
                logger.warning("the disk is full: releasing the reserve of %d bytes", reserve)
                self._reserve.unlink()
        elif self._polls_until_retry:
            self._polls_until_retry -= 1
        elif 0 < reserve - self._reserved() <= self.free_bytes - free_bytes_wanted(needed):
            self._make_reserve(reserve)
        return self.full

    def on_space_released(self) -> None:
        """Waive the margin at the next poll: on a small volume, even an empty store may not clear it."""
        self.full = False

    def _reserved(self) -> int:
        try:
            return self._reserve.stat().st_size
        except FileNotFoundError:
            return 0

    def _make_reserve(self, size: int) -> None:
        """A node can run without a reserve, so failing to create one is not fatal."""
        try:
            descriptor = os.open(self._reserve, os.O_RDWR | os.O_CREAT, FILE_MODE)
            try:
                allocate(descriptor, size)
            finally:
                os.close(descriptor)
        except OSError as error:
            logger.warning("can't allocate a reserve of %d bytes (--reserve-bytes): %s", size, error)
            self._polls_until_retry = _RESERVE_RETRY_POLLS
            self._reserve.unlink(missing_ok=True)
