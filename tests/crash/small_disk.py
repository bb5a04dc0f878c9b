"""Wraps the harness's small disk so that a test can fill it completely, or is skipped if it cannot be mounted."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen.real.disk import Disk, lacking
from jepsen.real.namespaces import leave_mounts


class SmallDisk(Disk):
    def free_bytes(self) -> int:
        found = os.statvfs(self.path)
        return found.f_bavail * found.f_frsize

    def fill_up(self, *, leave_bytes: int) -> Path:
        """Allocate all free space except `leave_bytes`. Delete the returned file to release it."""
        number = len(list(self.path.glob("ballast-*")))
        ballast = self.path / f"ballast-{number}"
        descriptor = os.open(ballast, os.O_CREAT | os.O_RDWR, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, self.free_bytes() - leave_bytes)
        except OSError:
            if leave_bytes:
                raise
            # No room was left for the extent metadata. Fill the remaining space by writing data.
            self._write_until_full(ballast)
        finally:
            os.close(descriptor)
        return ballast

    def _write_until_full(self, ballast: Path) -> None:
        for size in (1 << 16, 1 << 12):
            with contextlib.suppress(OSError), ballast.open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(size))
                    os.fsync(file.fileno())


@contextlib.contextmanager
def small_disk(folder: Path, *, size_bytes: int) -> Iterator[SmallDisk]:
    """Yield a mounted disk, or skip the test with the reason if none can be mounted.

    Only this process and its children see the mount, so nothing stays mounted if they are killed.
    """
    why = lacking()
    if why is not None:
        pytest.skip(why)
    try:
        leave_mounts()
        disk = SmallDisk(folder / "disk.img", folder / "disk", size_bytes=size_bytes)
    except (subprocess.CalledProcessError, OSError) as error:
        (folder / "disk.img").unlink(missing_ok=True)
        pytest.skip(f"no disk of its own can be mounted here: {error}")
    try:
        yield disk
    finally:
        disk.close()
