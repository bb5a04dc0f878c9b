"""The disk counts as full below the threshold and recovers without flapping. The reserve is released and restored."""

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
    return DiskWatch(disk, space=disk.space, **{"reserve_bytes": MIB, "min_free_bytes": 5 * GIB, **options})


def test_bounds(tmp_path: Path) -> None:
    for total, setting, bound in (
        (2_000 * GIB, None, GIB),
        (4 * GIB, None, GIB),
        (GIB, None, 256 * MIB),
        (GIB, 64 * MIB, 64 * MIB),
        (100 * GIB, 20 * GIB, 20 * GIB),
    ):
        disk = Disk(tmp_path, total)
        watch = watch_of(disk, min_free_bytes=setting)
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


def test_a_small_volume_has_a_smaller_reserve(tmp_path):
    assert not watch_of(Disk(tmp_path, GIB, GIB), min_free_bytes=None).poll()
    assert (tmp_path / RESERVE).stat().st_size == MIB // 4


def test_the_reserve_is_released_without_a_floor_too(tmp_path):
    disk = Disk(tmp_path)
    watch = watch_of(disk, min_free_bytes=0)
    watch.poll()
    disk.free = 4_096
    for _ in range(3):
        assert not watch.poll()
        assert not (tmp_path / RESERVE).exists()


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


def test_unflushed_writes_count_unless_free_pages_can_take_them(tmp_path):
    disk = Disk(tmp_path, free=6 * GIB)
    assert watch_of(disk).poll(unflushed_bytes=2 * GIB)
    assert not watch_of(disk).poll(2 * GIB, unflushed_bytes=2 * GIB)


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
