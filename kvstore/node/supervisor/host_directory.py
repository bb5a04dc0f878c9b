"""The data directory of a host that runs several nodes.

    LOCK             flock held by the supervisor
    node-1/ ...      one ordinary data directory for each node
    node-K/REMOVED   the cluster has told this node that it was removed

A single node's directory becomes node-1 when it first starts with several processes, and stays there afterwards.

Invariant: a crash during that move loses nothing. FORMAT leaves first, so no release takes the rest for a node's
           directory, and the next start completes the move.
Invariant: a lower --processes never leaves out a node that may still be a member.
"""

import contextlib
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from kvstore.base.errors import StartRefused
from kvstore.node.member_file import COPY
from kvstore.server.recovery.findings import report_paths
from kvstore.storage.directory import FORMAT, LOCK, LOST_PREFIX, MEMBER, OWN_FILES, holder, lock_directory
from kvstore.storage.disk_watch import RESERVE
from kvstore.storage.syscalls import sync_path
from kvstore.system.presence import is_absent, is_mount_point
from kvstore.system.private_files import create_private, make_private_directory

REMOVED = "REMOVED"
MOVING = "node-1.moving"
_NODE = re.compile(r"node-([1-9][0-9]{0,3})")
_OWN = (*OWN_FILES, MEMBER, COPY, RESERVE)  # in the order of the move; other files may be the user's


def node_directory(root: Path, number: int) -> Path:
    return root / f"node-{number}"


def has_data(directory: Path) -> bool:
    """True unless it is seen to have none.

    Only MEMBER remains while a node replaces itself. Release 0.4 leaves that file behind when it divides a host.
    """
    try:
        replacing = not is_absent(directory / MEMBER) and is_absent(node_directory(directory, 1))
        return replacing or not is_absent(directory / FORMAT)
    except OSError:
        return True


def is_removed(directory: Path) -> bool:
    try:
        return not is_absent(directory / REMOVED)
    except OSError:
        return False  # the node reports it when it opens the directory


def mark_removed(directory: Path) -> None:
    """If the mark cannot be written, the node learns of its removal again at its next start."""
    with contextlib.suppress(OSError):
        create_private(directory / REMOVED).close()
        sync_path(directory)


def is_divided(root: Path) -> bool:
    """Whether `root` holds nodes in subdirectories."""
    try:
        return not is_absent(root / MOVING) or (not has_data(root) and bool(_numbers(root)))
    except OSError:
        return False  # the node reports it when it opens the directory


def in_use(root: Path) -> dict[Path, int]:
    """The subdirectories that a process has open, with its id."""
    holders = {path: holder(path) for path in (node_directory(root, number) for number in _numbers(root))}
    return {path: pid for path, pid in holders.items() if pid is not None}


def _numbers(root: Path) -> list[int]:
    return sorted(int(found[1]) for name in os.listdir(root) if (found := _NODE.fullmatch(name)))


@contextlib.contextmanager
def locked(root: Path, *, name: str, processes: int) -> Iterator[None]:
    """Lock `root` and check that it suits this many processes. Raises StartRefused."""
    with contextlib.ExitStack() as exits:
        try:
            make_private_directory(root)
            exits.callback(os.close, lock_directory(root))
            _check(root, name, processes)
        except OSError as error:
            raise StartRefused(f"can't use the directory {root}: {error}") from error
        yield


def _check(root: Path, name: str, processes: int) -> None:
    numbers = _numbers(root)
    if not numbers and not has_data(root) and is_absent(root / MOVING):
        foreign = {one for one in os.listdir(root) if LOST_PREFIX not in one} - {LOCK, "lost+found"}
        if foreign:
            raise StartRefused(
                f"{root} is not a kvstore data directory: it contains {min(foreign)!r}; choose another --data"
            )
    for number in reversed(numbers):
        path = node_directory(root, number)
        if number > processes and has_data(path) and not is_removed(path):
            node = f"{name}.{number}"
            raise StartRefused(
                f"--processes {processes} leaves out {node}: start with --processes {number}, then run `kvctl node "
                f"drain {node} --wait` and `kvctl node remove {node}`. If it is not a member, delete {path}"
            )


def _is_link(path: Path) -> bool:
    return stat.S_ISLNK(path.lstat().st_mode)


def divide(root: Path) -> bool:
    """Move a single node's files from the locked `root` to node-1. Returns whether there were any. Raises
    StartRefused."""
    moving, first = root / MOVING, node_directory(root, 1)
    try:
        if not has_data(root) and is_absent(moving):
            return False
        entries = [path for name in _OWN if not is_absent(path := root / name)] + report_paths(root)
        entries += sorted(path for path in root.iterdir() if path.name.startswith(LOST_PREFIX))
        if not is_absent(first) and (is_mount_point(first) or _is_link(first) or any(first.iterdir())):
            raise StartRefused(f"the node in {root} cannot move to {first}, which is in use: move that aside")
        for path in entries:
            if is_mount_point(path) or (_is_link(path) and not path.readlink().is_absolute()):
                raise StartRefused(f"{path} is a mount point or a relative link: move the node to {first} yourself")
        make_private_directory(moving)
        for path in entries:
            path.rename(moving / path.name)
            sync_path(moving)
            sync_path(root)
        moving.rename(first)
        sync_path(root)
    except OSError as error:
        raise StartRefused(f"can't move the node in {root} to {first}: {error}") from error
    return True
