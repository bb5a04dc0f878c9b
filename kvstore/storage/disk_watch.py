"""Detects a nearly full disk. The node polls before opening its stores and then every second.

Below max(5%, 1 GiB) of free space, writes are refused while deletes and configuration changes continue. If space keeps
shrinking, the reserve file is deleted so that flushes and compactions can still run. When space returns, writes resume
first and the reserve is then recreated.

Free pages inside the state file count as free space, so deleting keys helps even when the file cannot be rewritten.
They count for at most half of the threshold, because the log and large values may be unable to use them.

Invariant: `full` does not flap: it clears only at a margin above the threshold, or after a defragmentation.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from kvstore.base.limits import DISK_FREE_BYTES_MIN, DISK_FREE_FRACTION_MIN, DISK_RESERVE_BYTES, disk_free_bytes_min
from kvstore.storage.syscalls import allocate
from kvstore.system.presence import is_absent
from kvstore.system.private_files import FILE_MODE

logger = logging.getLogger(__name__)

RESERVE = "reserve"
_MARGIN_FRACTION = 0.1  # of the bound
_FILLING_FRACTION = 0.25  # of the disk
_RESERVE_RETRY_POLLS = 60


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


def free_bytes_wanted(path: Path) -> int:
    """What temporary files must leave free, so that they never make the node refuse writes."""
    bound = disk_free_bytes_min(disk_space(path)[1])
    return bound + int(bound * _MARGIN_FRACTION)


class DiskWatch:
    def __init__(
        self,
        directory: _HasPath,
        *,
        free_bytes_min: int = DISK_FREE_BYTES_MIN,
        free_fraction_min: float = DISK_FREE_FRACTION_MIN,
        reserve_bytes: int = DISK_RESERVE_BYTES,
        space: Callable[[Path], tuple[int, int]] = disk_space,
    ) -> None:
        self._path = directory.path
        self._free_bytes_min = free_bytes_min
        self._free_fraction_min = free_fraction_min
        self._reserve_bytes = reserve_bytes
        self._space = space
        self._reserve = self._path / RESERVE
        self._polls_until_retry = 0
        self.full = False
        self.free_bytes = 0  # as of the last poll
        self.room_bytes = 0  # how much of that may be used before the disk counts as full
        self.spare_bytes = 0  # the same for other files than the state file, whose free pages then remain
        self.filling = False  # the room is small for this disk

    def poll(self, reusable_bytes: int = 0) -> bool:
        """Return whether to refuse writes. Raises OSError if the directory is missing."""
        self.free_bytes, total = self._space(self._path)
        bound = disk_free_bytes_min(total, self._free_bytes_min, self._free_fraction_min)
        margin = int(bound * _MARGIN_FRACTION)
        available = self.free_bytes + min(reusable_bytes, bound // 2)
        self.room_bytes = max(0, self.free_bytes - bound)
        self.spare_bytes = max(0, available - bound)
        self.filling = self.room_bytes < total * _FILLING_FRACTION
        if available < bound:
            self.full = True
        elif available >= bound + margin:
            self.full = False
        if self.free_bytes < min(self._reserve_bytes, bound):
            if not is_absent(self._reserve):
                logger.warning("the disk is full: releasing the reserve of %d bytes", self._reserve_bytes)
                self._reserve.unlink()
        elif self._polls_until_retry:
            self._polls_until_retry -= 1
        elif 0 < self._reserve_missing() <= self.free_bytes - bound - margin:
            self._make_reserve()
        return self.full

    def on_space_released(self) -> None:
        """Waive the margin at the next poll: on a small volume, even an empty store may not clear it."""
        self.full = False

    def _reserve_missing(self) -> int:
        try:
            return self._reserve_bytes - self._reserve.stat().st_size
        except FileNotFoundError:
            return self._reserve_bytes

    def _make_reserve(self) -> None:
        """A node can run without a reserve, so failing to create one is not fatal."""
        try:
            descriptor = os.open(self._reserve, os.O_RDWR | os.O_CREAT, FILE_MODE)
            try:
                allocate(descriptor, self._reserve_bytes)
            finally:
                os.close(descriptor)
        except OSError as error:
            logger.warning("can't allocate a reserve of %d bytes (--reserve-bytes): %s", self._reserve_bytes, error)
            self._polls_until_retry = _RESERVE_RETRY_POLLS
            self._reserve.unlink(missing_ok=True)
