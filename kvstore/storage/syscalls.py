"""File system calls that differ between Linux and macOS.

Invariant: a failed sync raises and is never retried, because a second one may report success for lost pages.
"""

import errno
import os
from pathlib import Path

from kvstore.base.limits import MIB

try:
    import fcntl
except ImportError:  # kvctl writes backups on Windows too
    fcntl = None  # type: ignore[assignment]

ZERO_FILL_BYTES_MAX = 16 * MIB
_UNSUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


def sync_file(descriptor: int) -> None:
    """Make data and metadata durable. On macOS, only F_FULLFSYNC flushes the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's content and length durable."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def sync_path(path: Path) -> None:
    """Make a file, or the entries of a directory, durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def drop_cache(descriptor: int) -> None:
    """Evict a file from the page cache, where the platform supports it."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def prefetch(descriptor: int, offset: int, size: int) -> None:
    """Load part of a file into the page cache, where the platform supports it."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_WILLNEED)


def allocate(descriptor: int, size: int) -> None:
    """Extend a file towards `size` with allocated blocks.

    Without posix_fallocate, one call writes at most ZERO_FILL_BYTES_MAX so that it does not stall the event loop.
    """
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    end = os.fstat(descriptor).st_size
    if end < size:
        os.pwrite(descriptor, bytes(min(size - end, ZERO_FILL_BYTES_MAX)), end)
