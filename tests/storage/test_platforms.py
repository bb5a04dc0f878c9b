"""A node runs without Linux-only calls, and on either LMDB file format."""

import errno
import fcntl
import os
import subprocess
import sys

import pytest

from kvstore.storage.syscalls import sync_data

LIKE_MACOS = """
import fcntl, os, time
for name in ("fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_DONTNEED", "sched_getaffinity"):
    vars(os).pop(name, None)
vars(time).pop("CLOCK_BOOTTIME", None)
real_fcntl, real_fsync = fcntl.fcntl, os.fsync
del os.fsync  # not durable on macOS
fcntl.F_FULLFSYNC = 51
fcntl.fcntl = lambda fd, command, *rest: real_fsync(fd) if command == 51 else real_fcntl(fd, command, *rest)
"""
LMDB_1 = "import os; os.environ['LMDB_DEFAULT_LIB_VERSION'] = '1'; import lmdb; assert lmdb.version()[0] == 1"
RESTART = """
import asyncio
from kvstore.testing import LocalCluster

async def main():
    async with LocalCluster(1, reserve_bytes=1 << 20) as cluster, cluster.client() as client:
        await client.put("key", "value")
        await cluster.nodes["n1"].admin.defragment("n1")
        await cluster.kill("n1")
        await cluster.start("n1")
        assert await client.delete_range(prefix="key") == 1
        assert (cluster.folder / "n1" / "reserve").stat().st_size == 1 << 20

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("platform", [LIKE_MACOS, LMDB_1], ids=["macos", "lmdb-1.0"])
def test_embedded_node_keeps_its_data(platform: str) -> None:
    result = subprocess.run([sys.executable, "-c", platform + RESTART], capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr


def test_full_sync_falls_back_only_if_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    codes, synced = [errno.EIO, errno.ENOTSUP], []

    def fail(*_: int) -> None:
        raise OSError(codes.pop(0), "sync failed")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError, match="sync failed"):
        sync_data(100)
    sync_data(101)
    assert synced == [101]
