"""A small ext4 file system on a loop device, for full-disk and power-loss faults. Needs root.

Invariant: it is always unmounted at the end, after the processes that use it have been stopped.
"""

import contextlib
import fcntl
import os
import shutil
import struct
import subprocess
from pathlib import Path

SIZE_BYTES = 4 << 30
"""Size of the sparse image. A node would consider a smaller disk nearly full from the start."""
COMMAND_SECONDS_MAX = 30
_EXT4_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2  # do not flush the ext4 journal either, so unsynced data is lost


class Disk:
    def __init__(self, image: Path, path: Path, *, size_bytes: int = SIZE_BYTES) -> None:
        """Create and mount a file system on a sparse image. Raises CalledProcessError."""
        self._image = image
        self.path = path
        path.mkdir(parents=True)
        image.touch()
        os.truncate(image, size_bytes)
        _run("mkfs.ext4", "-q", "-F", "-m", "0", str(image))
        self.mount()

    def mount(self) -> None:
        """Without ext4's own flush of a file that replaces another, which other file systems lack too."""
        _run("mount", "-o", "loop,noauto_da_alloc", str(self._image), str(self.path))

    def sync(self) -> None:
        _run("sync", "-f", str(self.path))

    def unmount(self) -> None:
        """Unmount the disk. Its users must have exited."""
        _run("umount", str(self.path))
        # This detaches the copies in other mount namespaces. While one exists, `mount` reuses the stopped file system.
        self.path.rmdir()
        self.path.mkdir()

    def cut_power(self) -> None:
        """Discard unsynced data and fail all later writes."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def fill(self, leave_bytes: int) -> None:
        """Allocate all but the given amount of space. Raises OSError."""
        found = os.statvfs(self.path)
        size = found.f_bavail * found.f_frsize - leave_bytes
        if size > 0:
            with self._ballast.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, size)

    def empty(self) -> None:
        self._ballast.unlink(missing_ok=True)

    @property
    def _ballast(self) -> Path:
        return self.path / "ballast"

    def close(self) -> None:
        if os.path.ismount(self.path):
            with contextlib.suppress(subprocess.CalledProcessError):
                self.unmount()
        if os.path.ismount(self.path):
            _run("umount", "-l", str(self.path))
        self._image.unlink(missing_ok=True)


def lacking() -> str | None:
    """Return why this is unavailable on this machine, or None."""
    if os.geteuid() != 0:
        return "mounting a disk per node needs root"
    return None if shutil.which("mkfs.ext4") else "mkfs.ext4 is not installed (Debian: e2fsprogs)"


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=COMMAND_SECONDS_MAX)
