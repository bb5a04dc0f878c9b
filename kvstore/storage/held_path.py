"""Notices that an open file, or its folder, was deleted or replaced.

Invariant: a node writes only into the data directory that it has opened. If another takes its path, as when a volume
           is mounted late, the node's identity and format must not end up there.
"""

import errno
import os
from pathlib import Path

OPEN_DIRECTORIES: dict[Path, HeldPath] = {}  # this process's data directories (storage/directory)


class HeldPath:
    """The owner keeps the file open, or a file in the folder, so that the system cannot reuse its inode number."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.renew()

    def renew(self) -> None:
        """Call after the owner has replaced the file itself."""
        self._held = os.stat(self.path)

    def is_lost(self) -> bool:
        try:
            return not os.path.samestat(self._held, os.stat(self.path))
        except FileNotFoundError, NotADirectoryError:
            return True


def is_displaced(directory: Path) -> bool:
    """Whether the path is that of an open data directory, but no longer leads to it."""
    return (held := OPEN_DIRECTORIES.get(directory)) is not None and held.is_lost()


def require_in_place(directory: Path) -> None:
    """Call before changing a file in it by its name. Raises OSError."""
    if is_displaced(directory):
        raise OSError(errno.ESTALE, "the data directory was deleted or replaced while the node was running")
