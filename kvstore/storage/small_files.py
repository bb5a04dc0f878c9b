"""Reads and replaces small files, such as those of a data directory.

Invariant: after a crash, a file has either its old or its new content.
"""

import contextlib
import os
from pathlib import Path

from kvstore.storage.errors import UNREADABLE
from kvstore.storage.held_path import require_in_place
from kvstore.storage.syscalls import sync_path
from kvstore.system.bounded_reads import GARBAGE, read_bounded
from kvstore.system.presence import is_absent
from kvstore.system.private_files import create_private

NEW_SUFFIX = ".new"


def read_file(path: Path) -> bytes | None:
    """None if it is absent, and GARBAGE for a bad sector. Other errors say nothing about the file: raises OSError."""
    if is_absent(path):
        return None
    try:
        return read_bounded(path)
    except OSError as error:
        if error.errno in UNREADABLE:
            return GARBAGE
        raise


def replace_file(path: Path, data: bytes, *, mode: int | None = None, group: int = -1) -> None:
    """Blocks for two fsyncs. Raises OSError. With `mode`, the file belongs to the caller and to `group`."""
    require_in_place(path.parent)
    new = path.with_name(path.name + NEW_SUFFIX)
    with create_private(new) as file:
        file.write(data)
        if mode is not None:
            os.fchown(file.fileno(), -1, group)
            os.fchmod(file.fileno(), mode)
        else:  # the node must still read the file after root ran an offline tool
            with contextlib.suppress(OSError):
                old = path.stat()
                os.fchmod(file.fileno(), old.st_mode & 0o777)
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
    sync_path(new)
    new.rename(path)
    sync_path(path.parent)
