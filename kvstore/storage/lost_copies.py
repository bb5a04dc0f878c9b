"""Sets the files of a lost data directory aside, and decides which of these copies are no longer worth their space.

    lost-moving/              a move in progress
    lost-TIME-CLUSTER-XXXX/   the files, and REASON; TIME is UTC, and CLUSTER the start of the cluster id
    lost-TIME-diverged-XXXX/  likewise, for files that have diverged. Only an operator deletes them

The copies stay inside the data directory, which may be a mount point or a link.

Invariant: only the node's own files move. Others may be the user's, and copies are deleted in the end.
Invariant: a move that a crash interrupts can be completed by calling `finish_move` again.
Invariant: copies from another cluster or from an earlier release are never listed: they may be the last of their data.
"""

import calendar
import os
import re
import secrets
import time
from pathlib import Path

from kvstore.storage.directory import LOST_PREFIX, OWN_FILES
from kvstore.storage.disk_space import counted_bytes
from kvstore.storage.disk_watch import RESERVE, disk_space
from kvstore.storage.syscalls import sync_path
from kvstore.system.presence import is_absent, is_mount_point
from kvstore.system.private_files import create_private, make_private_directory

COPIES_MAX = 3  # a disk that loses this many directories before one replacement completes is beyond use
KEEP_SECONDS = 7 * 24 * 3_600  # the newest copy stays this long for inspection
FREE_FRACTION_MIN = 0.3  # of the disk; with less free, no copy is kept for inspection

MOVING = LOST_PREFIX + "moving"
REASON = "REASON"
DIVERGED = "diverged"  # in place of a cluster id
_TIME = "%Y%m%dT%H%M%S"
_NAME = re.compile(LOST_PREFIX + r"(\d{8}T\d{6})-(\w+)-[0-9a-f]{4}")
_CLUSTER_CHARACTERS = 8


def begin_move(path: Path, reason: str) -> None:
    """Prepare a move in the locked directory. No file moves yet. Raises OSError."""
    for name in OWN_FILES:
        if is_mount_point(path / name):
            raise OSError(f"{path / name} is a mount point")
    (path / RESERVE).unlink(missing_ok=True)
    make_private_directory(path / MOVING)
    with create_private(path / MOVING / REASON) as file:
        file.write(f"{reason}\n".encode(errors="backslashreplace"))
    sync_path(path / MOVING / REASON)
    sync_path(path)


def is_moving(path: Path) -> bool:
    """Raises OSError."""
    return not is_absent(path / MOVING)


def finish_move(path: Path, cluster: str, now_seconds: float) -> Path:
    """Move the files of the locked directory, and return their new place. Raises OSError.

    Without a `cluster`, the copy is never deleted.
    """
    for name in OWN_FILES:
        if not is_absent(path / name):
            (path / name).rename(path / MOVING / name)
    sync_path(path / MOVING)
    sync_path(path)
    stamp = time.strftime(_TIME, time.gmtime(now_seconds))
    copy = path / f"{LOST_PREFIX}{stamp}-{cluster[:_CLUSTER_CHARACTERS]}-{secrets.token_hex(2)}"
    (path / MOVING).rename(copy)
    sync_path(path)
    return copy


def copies(path: Path, cluster: str) -> list[Path]:
    """The cluster's copies, oldest first. Raises OSError."""
    found = map(_NAME.fullmatch, sorted(os.listdir(path)))
    return [path / one[0] for one in found if one and one[2] == cluster[:_CLUSTER_CHARACTERS]]


def expendable(path: Path, cluster: str, now_seconds: float) -> list[Path]:
    """The copies to delete once the cluster has restored their replicas. Raises OSError."""
    found = copies(path, cluster)
    if found and not is_crowded(path):
        made = calendar.timegm(time.strptime(found[-1].name.split("-")[1], _TIME))
        if now_seconds - made < KEEP_SECONDS:
            found.pop()
    return found


def is_crowded(path: Path) -> bool:
    free, total = disk_space(path)
    return free < counted_bytes(total) * FREE_FRACTION_MIN
