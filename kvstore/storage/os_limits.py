"""Recognizes errors caused by an operating system limit, and names the setting that lifts the limit.

Invariant: diagnosis opens no file and starts no thread, since those may be what has run out.
"""

import contextlib
import errno
import os
import resource
import socket
from collections.abc import Iterator
from pathlib import Path

import lmdb

from kvstore.base.errors import StartedTooEarly
from kvstore.base.limits import MIB

_CAUSES_MAX = 8
_DATA_FILES = ("log/data.mdb", "state/data.mdb")
_THREADS = (
    "raise the thread limit (`ulimit -u`, systemd TasksMax= and LimitNPROC=, docker --pids-limit), or leave room for "
    "thread stacks (`ulimit -v`, `ulimit -s`)"
)
_MEMORY = "add memory or raise the memory limit (`ulimit -v`, `ulimit -d`, systemd LimitAS= and LimitDATA=)"
_INODES = "the file system has no free inodes (`df -i`): delete files on it, or move --data to another volume"
_LOCKS = "the file system does not support locks: put --data on a local file system"
_READERS = "all LMDB reader slots are taken: stop other programs that have the files in --data open"
REMOVED = "the data directory was removed, moved or unmounted: put it back before you restart the node"
_TEMPORARY = (errno.EADDRNOTAVAIL, errno.ENOSPC, errno.EDQUOT, errno.ENFILE)
_REMEDIES = {
    errno.ENOMEM: (
        "a node maps twice --map-bytes of address space, and more as its files grow: lower --map-bytes, or raise the "
        "limit (`ulimit -v`, systemd LimitAS=, sysctl vm.max_map_count)"
    ),
    errno.EFBIG: "raise the file size limit (`ulimit -f`, systemd LimitFSIZE=, docker --ulimit fsize)",
    errno.EDQUOT: "raise the disk quota (`quota`, `setquota`), or move --data to another volume",
    errno.ENOSPC: "free space on the volume of --data (`df -h`) or enlarge it, then run `kvctl defrag`",
    errno.EMFILE: "raise the open file limit (`ulimit -n`, systemd LimitNOFILE=, docker --ulimit nofile)",
    errno.ENFILE: "raise the system's open file limit (sysctl fs.file-max; kern.maxfiles on macOS)",
    errno.EROFS: (
        "mount the volume of --data read-write (systemd ReadWritePaths=, no `:ro` in docker), and check `dmesg` for "
        "disk errors"
    ),
    errno.ENOLCK: _LOCKS,
}


def explain_limit(error: BaseException, data: Path) -> str | None:
    """One line with the error and its remedy, or None if no limit caused it. `data` is the node's directory."""
    for cause in _causes(error):
        if remedy := _remedy(cause, data):
            return f"{str(error) or type(error).__name__}; {remedy}"
    return None


def is_temporary(error: BaseException) -> bool:
    """Whether a refusal to start can pass by itself. A name or address may not be up yet, and space may be freed."""
    return any(
        isinstance(one, StartedTooEarly | socket.gaierror) or errno_of(one) in _TEMPORARY for one in _causes(error)
    )


def comes_from_lmdb(error: BaseException) -> bool:
    return any(isinstance(one, lmdb.Error) for one in _causes(error))


def _causes(error: BaseException) -> Iterator[BaseException]:
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            break
        yield cause
        cause = cause.__cause__ or cause.__context__


def errno_of(error: BaseException) -> int | None:
    """The system error behind an exception. The lmdb package exposes it only as text."""
    if isinstance(error, OSError):
        return error.errno
    if isinstance(error, lmdb.Error):
        return next((code for code in errno.errorcode if str(error).endswith(f": {os.strerror(code)}")), None)
    return None


def _remedy(error: BaseException, data: Path) -> str | None:
    if isinstance(error, MemoryError):
        return _MEMORY
    if isinstance(error, RuntimeError) and "can't start new thread" in str(error):
        return _THREADS
    if isinstance(error, lmdb.ReadersFullError):
        return _READERS
    code = errno_of(error)
    if isinstance(error, lmdb.Error) and code in (errno.EIO, errno.ENOSPC):  # how LMDB reports a short write
        if _at_file_size_limit(data):
            code = errno.EFBIG
        elif (volume := _volume(data)) and volume.f_bavail * volume.f_frsize < MIB:
            code = errno.ENOSPC
        elif code == errno.EIO:
            return "check the disk quota (`quota`), the free space (`df -h`), and `dmesg` for disk errors"
    if code == errno.ENOSPC and (volume := _volume(data)) and volume.f_files and not volume.f_favail:
        return _INODES
    if isinstance(error, FileNotFoundError) and _is_removed(data, error.filename):
        return REMOVED
    if code == errno.EACCES and (isinstance(error, lmdb.Error) or getattr(error, "filename", None)):
        return f"give user {os.geteuid()} read and write access (`chown -R`, systemd User=, docker --user)"
    return None if code is None else _REMEDIES.get(code)


def _is_removed(data: Path, missing: object) -> bool:
    """Whether the missing path is the directory or one of the node's own files in it."""
    if not isinstance(missing, str | Path) or not Path(missing).is_relative_to(data):
        return False
    return Path(missing).relative_to(data).parts[:1] in ((), ("log",), ("state",), ("FORMAT.new",))


def _volume(data: Path) -> os.statvfs_result | None:
    for path in (data, *data.parents):  # creating the directory may be what failed
        with contextlib.suppress(OSError):
            return os.statvfs(path)
    return None


def _at_file_size_limit(data: Path) -> bool:
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    for name in _DATA_FILES:
        with contextlib.suppress(OSError):
            if limit != resource.RLIM_INFINITY and (data / name).stat().st_size >= limit:
                return True
    return False
