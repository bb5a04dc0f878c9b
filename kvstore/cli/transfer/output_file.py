"""Writes a command's output file.

Invariant: a regular file is replaced only by a complete, synced one with the same permissions. Symbolic links are
           followed. FIFOs, devices and inherited descriptors are written in place and never replaced.
"""

import contextlib
import importlib
import os
import secrets
import stat
import sys
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from kvstore.base.limits import KIB
from kvstore.storage.syscalls import sync_file
from kvstore.system.private_files import private_opener

_COMPRESSORS = {".bz2": ("bz2", "BZ2Compressor"), ".xz": ("lzma", "LZMACompressor")}
_DESCRIPTORS = ("/dev/fd/", "/proc/self/fd/", "/dev/stderr")


def is_stdout(file: str) -> bool:
    return file in ("-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1")


def open_in_place(file: str) -> IO[bytes] | None:
    """Opens a destination that must not be replaced; None for any other. For a FIFO this waits for a reader."""
    if is_stdout(file):
        return None
    try:
        if stat.S_ISREG(os.stat(file).st_mode) and not file.startswith(_DESCRIPTORS):
            return None
    except FileNotFoundError:
        if os.path.basename(file):
            return None
        raise
    return open(file, "ab")


@contextlib.contextmanager
def writing(file: str, in_place: IO[bytes] | None) -> Iterator[Callable[[bytes], object]]:
    """Yields a write function that compresses as the suffix says. `in_place` comes from `open_in_place`."""
    destination = contextlib.nullcontext(sys.stdout.buffer) if is_stdout(file) else in_place or _replacing(file)
    with destination as sink:
        compressor = _compressor(Path(file).suffix.lower())
        if compressor is None:
            yield sink.write
        else:
            yield lambda data: sink.write(compressor.compress(data))
            sink.write(compressor.flush())  # only on success: a FIFO's reader must not see a valid end after a failure
        sink.flush()


def _compressor(suffix: str) -> Any:
    if suffix == ".gz":
        return zlib.compressobj(wbits=16 + zlib.MAX_WBITS)  # 16 selects the gzip container
    if suffix not in _COMPRESSORS:
        return None
    module, name = _COMPRESSORS[suffix]
    return getattr(importlib.import_module(module), name)()  # Python can be built without these


@contextlib.contextmanager
def _replacing(file: str) -> Iterator[IO[bytes]]:
    path = Path(os.path.realpath(file))
    old = path.stat() if path.exists() else None
    part = path.with_name(f"{path.name[:50]}.{secrets.token_hex(4)}.part")
    try:
        with open(part, "xb", 1024 * KIB, opener=private_opener) as sink:
            yield sink
            sink.flush()
            if old is not None:
                _copy_permissions(old, part)
            sync_file(sink.fileno())
        os.replace(part, path)
    except BaseException:
        with contextlib.suppress(OSError):
            part.unlink()
        raise


def _copy_permissions(old: os.stat_result, path: Path) -> None:
    if hasattr(os, "chown"):
        for owner, group in ((-1, old.st_gid), (old.st_uid, -1)):
            with contextlib.suppress(OSError):  # needs privileges
                os.chown(path, owner, group)
    mode = stat.S_IMODE(old.st_mode)
    if path.stat().st_gid != old.st_gid:
        mode &= ~stat.S_IRWXG  # another group must not inherit the access
    with contextlib.suppress(PermissionError):  # file systems without modes, such as FAT
        path.chmod(mode)
