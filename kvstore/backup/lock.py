"""Excludes a second writer from a backup folder."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from kvstore.system.private_files import FILE_MODE

LOCK_FILE = "backup.lock"


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Raises BlockingIOError if another process holds the flock, or FileExistsError if LOCK_FILE exists.

    LOCK_FILE is for platforms without flock. Unlike a flock, it outlives a process that is killed.
    """
    with contextlib.ExitStack() as release:
        try:
            import fcntl
        except ImportError:
            (folder / LOCK_FILE).touch(FILE_MODE, exist_ok=False)
            release.callback((folder / LOCK_FILE).unlink, missing_ok=True)
        else:
            descriptor = os.open(folder, os.O_RDONLY)
            release.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
