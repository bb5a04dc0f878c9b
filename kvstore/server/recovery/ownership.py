"""Gives the files that root creates in a node's directory to the node's user, who could not open them otherwise.

Invariant: only files that became root's meanwhile change their owner, and no link is followed to reach them.
"""

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

_ROOT = 0


@contextlib.contextmanager
def keeping_owner(path: Path, owner: os.stat_result) -> Iterator[None]:
    """Raises OSError."""
    if os.geteuid() != _ROOT or owner.st_uid == _ROOT:
        yield
        return
    before = {(folder, name) for folder, name, _ in _files_of_root(path)}
    try:
        yield
    finally:
        for folder, name, descriptor in _files_of_root(path):
            if (folder, name) not in before:
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=descriptor, follow_symlinks=False)


def _files_of_root(path: Path) -> Iterator[tuple[str, str, int]]:
    """Yields the folder, the name and the folder's descriptor."""
    for folder, _, names, descriptor in os.fwalk(path.resolve()):
        for name in names:
            found = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
            if found.st_uid == _ROOT and stat.S_ISREG(found.st_mode) and found.st_nlink == 1:
                yield folder, name, descriptor
