"""The disk counts as full below the threshold and recovers without flapping. The reserve is released and restored."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from kvstore.base.limits import GIB, MIB
from kvstore.storage.disk_watch import RESERVE, DiskWatch, disk_space


@dataclass
class Disk:
    path: Path
    total: int = 100 * GIB
    free: int = 50 * GIB

    def space(self, path: Path) -> tuple[int, int]:
        assert path == self.path
        return self.free, self.total


def watch_of(disk: Disk, **options: int) -> DiskWatch:
    return DiskWatch(disk, space=disk.space, **{"reserve_bytes": MIB, **options})


def test_bounds(tmp_path: Path) -> None:
    for total, bound in ((100 * GIB, 5 * GIB), (4 * GIB, GIB)):
        disk = Disk(tmp_path, total)
        watch = watch_of(disk)
        for free, full in (
            (bound + 1, False),
            (bound, False),
            (bound - 1, True),
            (bound + 1, True),  # within the margin: unchanged
            (int(bound * 1.09), True),
            (int(bound * 1.11), False),
            (bound + 1, False),
        ):
            disk.free = free
            assert watch.poll() is full
            assert watch.full is full
            assert watch.free_bytes == free


def test_the_reserve(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    watch = watch_of(disk)
    reserve = tmp_path / RESERVE
    watch.poll()
    assert reserve.stat().st_size == MIB
    assert reserve.stat().st_blocks * 512 >= MIB  # really taken
    disk.free = 2 * MIB
    assert watch.poll()
    assert reserve.exists()  # there is still room for essential writes
    disk.free = MIB - 1
    assert watch.poll()
    assert not reserve.exists()
    watch.poll()
    disk.free = 5 * GIB + MIB
    watch.poll()
    assert not reserve.exists()  # restoring it would fill the disk again
    disk.free = 6 * GIB
    assert not watch.poll()
    assert reserve.exists()


def test_no_reserve_where_none_is_wanted(tmp_path: Path) -> None:
    watch = watch_of(Disk(tmp_path), reserve_bytes=0)
    watch.poll()
    assert not (tmp_path / RESERVE).exists()


def test_the_real_disk(tmp_path: Path) -> None:
    free, total = disk_space(tmp_path)
    assert 0 <= free <= total


def test_free_pages_count_for_at_most_half_of_the_bound(tmp_path: Path) -> None:
    disk = Disk(tmp_path, free=4 * GIB)
    watch = watch_of(disk)
    assert watch.poll()
    assert not watch.poll(2 * GIB)
    disk.free = 2 * GIB
    assert watch.poll(50 * GIB)


def test_released_space_waives_the_margin(tmp_path: Path) -> None:
    disk = Disk(tmp_path, free=4 * GIB)
    watch = watch_of(disk)
    assert watch.poll()
    disk.free = 5 * GIB
    watch.on_space_released()
    assert not watch.poll()


def test_reserved_blocks_do_not_count_as_used(monkeypatch, tmp_path):
    blocks, free, available = 1_000, 900, 300
    found = os.statvfs_result((4096, 4096, blocks, free, available, 100, 100, 100, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: found)
    assert disk_space(tmp_path) == (300 * 4096, 400 * 4096)  # `df` shows 25%
