"""Creates files and directories that only their owner can access.

Invariant: the mode is set at creation, so nobody else can open the file in between. Existing paths keep their modes,
           and the umask, which belongs to the embedding process, is never changed.
"""

import os
from pathlib import Path
from typing import BinaryIO

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700


def make_private_directory(path: Path) -> None:
    """Missing parents are private too: whoever can write to a parent can replace the directory."""
    for parent in reversed(path.parents):
        if not parent.exists():
            parent.mkdir(DIRECTORY_MODE, exist_ok=True)
    path.mkdir(DIRECTORY_MODE, exist_ok=True)


def private_opener(name: str, flags: int) -> int:
    """An `opener` for the built-in `open`."""
    return os.open(name, flags, FILE_MODE)


def create_private(path: Path) -> BinaryIO:
    """Create or truncate a file for writing."""
    return open(path, "wb", opener=private_opener)
