"""Notices that an open file, or its folder, was deleted or replaced."""

from __future__ import annotations

import os
from pathlib import Path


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
        except (FileNotFoundError, NotADirectoryError):
            return True
