"""Cuts a node's power soon after it writes a side file: any file of its disk but the LMDB files and the journal.

The disk is a real file system, so the kernel decides what survives. Needs root.
"""

import asyncio
import os
import signal
import time
from contextlib import suppress

from jepsen.real.disk import Disk
from kvstore.testing.process_cluster import NodeProcess

POLL_SECONDS = 0.001
_STORES = ("data.mdb", "lock.mdb", "journal-")


class Tripwire:
    """Create it before whatever makes the node write."""

    def __init__(self, disk: Disk, node: NodeProcess) -> None:
        self._disk = disk
        self._node = node
        self._seen = self._side_files()

    def _side_files(self) -> dict[str, tuple[int, int, int]]:
        found = {}
        for folder in (self._disk.path, self._node.data, self._node.data / "log", self._node.data / "state"):
            with suppress(FileNotFoundError), os.scandir(folder) as entries:
                for entry in (one for one in entries if one.is_file() and not one.name.startswith(_STORES)):
                    with suppress(FileNotFoundError):
                        stat = entry.stat()
                        found[entry.name] = stat.st_ino, stat.st_mtime_ns, stat.st_size
        return found

    async def wait(self, prefix: str, *, skip: int, delay: float, seconds_max: float) -> str | None:
        """Wait until a file with the prefix changes, and suspend the node after the delay. Return the file's name, or
        None if there was none in time. The first `skip` such files do not count."""
        deadline, changed = time.monotonic() + seconds_max, dict[str, None]()
        while len(changed) <= skip:
            if time.monotonic() >= deadline:
                return None
            await asyncio.sleep(POLL_SECONDS)
            files = self._side_files().items()
            changed |= {name: None for name, one in files if name.startswith(prefix) and one != self._seen.get(name)}
        await asyncio.sleep(delay)
        self._node.send(signal.SIGSTOP)
        return list(changed)[skip]


async def cut_power(disk: Disk, node: NodeProcess, *, keeps_names: bool) -> None:
    """Unsynced data is lost. With `keeps_names`, unsynced creations and renames survive, and leave empty files.
    Otherwise they are lost too, and leave the old ones."""
    if keeps_names:  # an fsync commits the file system's journal, and so every directory, but no other file's data
        descriptor = os.open(disk.path / "commit", os.O_WRONLY | os.O_CREAT)
        os.utime(descriptor)
        os.fsync(descriptor)
        os.close(descriptor)
    disk.cut_power()
    await node.kill()
    disk.unmount()
    disk.mount()
