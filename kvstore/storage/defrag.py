"""Replaces an open LMDB file with a copy that has no free pages.

The store's writer thread makes the copy, so queued commits wait while reads continue. The event loop then switches
to the copy in one step.

Invariant: the copy is durable and holds the last commit before the rename, and the rename is durable before the next
           commit. A crash therefore leaves the old file or the new one, with the same records.
Invariant: the copy replaces the file only if every page and record of it has passed the check of `file_check`.
Invariant: every unused byte of the copy is zero. Releases before 0.6 left parts of the process's memory in such bytes.
Invariant: a failure before the switch leaves the store running on the old file.
"""

import asyncio
import os
import stat
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import lmdb

from kvstore.base.errors import DiskFull, KVError, StartRefused, StorageFault, Unavailable
from kvstore.base.limits import JOURNAL_BYTES_MAX, MIB
from kvstore.storage.disk_space import floor_bytes
from kvstore.storage.disk_watch import disk_space
from kvstore.storage.errors import UNREADABLE, FileDamaged
from kvstore.storage.file_check import damaged_records
from kvstore.storage.held_path import HeldPath, require_in_place
from kvstore.storage.inventory.blocks import Layout
from kvstore.storage.lmdb_env import COPY_FILE, LOCK_FILE, live_bytes, open_environment, sizes
from kvstore.storage.lmdb_file import DATA_FILE
from kvstore.storage.lmdb_pages import BadPage, PageFile, Tree
from kvstore.storage.os_limits import explain_limit
from kvstore.storage.syscalls import sync_file, sync_path
from kvstore.system.private_files import FILE_MODE, create_private

HEADROOM_BYTES = 2 * JOURNAL_BYTES_MAX
"""Free space that the copy leaves for the journal and the other store."""
WASTE_BYTES_MIN = 16 * MIB


class CopyDamaged(Unavailable):
    """The copy failed its check, so the file is probably damaged too."""


class DefragJob:
    """One rewrite of a file. `only_if_wasteful`: skip it unless `is_wasteful`."""

    def __init__(self, file: HeldPath, layout: Layout, *, only_if_wasteful: bool) -> None:
        self._file = file
        self._folder = file.path.parent
        self._layout = layout
        self._only_if_wasteful = only_if_wasteful
        self._copied_id = -1
        self._released_bytes = 0
        self._error: KVError | None = None
        self._finished = asyncio.Event()

    # -- writer thread

    def run(self, env: lmdb.Environment, switch: Callable[[], None]) -> None:
        """`switch` has the loop call `is_current` and `replace`, and waits for it."""
        if self._only_if_wasteful and not is_wasteful(sizes(env, self._folder)):
            return
        path = self._folder / DATA_FILE
        try:
            with ExitStack() as held:
                try:  # Freeing a large file is slow. Holding it open makes that happen here instead of on the loop.
                    before = os.fstat(held.enter_context(path.open("rb")).fileno())
                    mode, size = stat.S_IMODE(before.st_mode), before.st_size
                except FileNotFoundError:  # the copy takes the place of a deleted file
                    mode, size = FILE_MODE, 0
                self._copy(env, mode)
                switch()
                self._released_bytes = max(0, size - path.stat().st_size)
        except KVError as error:
            self._error = error
        except (OSError, lmdb.Error) as error:
            if limit := explain_limit(error, self._folder.parent):
                self._error = Unavailable(f"can't copy {path}: {limit}")
            elif isinstance(error, OSError) and error.errno not in UNREADABLE:
                self._error = Unavailable(f"can't copy {path}: {error}")
            else:
                self._error = CopyDamaged(f"can't copy {path}, which may be damaged; see `kvctl doctor`: {error}")
        finally:
            (self._folder / COPY_FILE).unlink(missing_ok=True)

    def _copy(self, env: lmdb.Environment, mode: int) -> None:
        require_in_place(self._folder.parent)
        require_space(self._folder, live_bytes(env))
        path = self._folder / COPY_FILE
        self._copied_id = env.info()["last_txnid"]
        with create_private(path) as file:
            os.fchmod(file.fileno(), mode)
            env.copyfd(file.fileno(), compact=True)
            with suppress(BadPage, FileDamaged):
                _clear_unused(path, file.fileno())
                sync_file(file.fileno())
                if not damaged_records(path, self._layout, shared=False):
                    return
        raise CopyDamaged(f"{self._folder / DATA_FILE} or its copy is damaged, so the file stays; see `kvctl doctor`")

    # -- event loop

    def is_current(self, env: lmdb.Environment) -> bool:
        """Whether the copy holds the last commit; fails the job if not. The loop commits the node identity itself."""
        if env.info()["last_txnid"] != self._copied_id:
            self._error = Unavailable(f"{self._folder / DATA_FILE} changed while it was copied; try again")
        return self._error is None

    def replace(self, env: lmdb.Environment) -> lmdb.Environment:
        """Close `env`, which has no open transaction, and open the copy in its place. Raises StorageFault."""
        map_bytes = env.info()["map_size"]
        env.close()
        try:
            # The lock file holds the old transaction id, which selects the meta page. LMDB would keep that id if
            # another process, such as mdb_stat, had the file open.
            (self._folder / LOCK_FILE).unlink(missing_ok=True)
            os.replace(self._folder / COPY_FILE, self._folder / DATA_FILE)
            self._file.renew()
            sync_path(self._folder)
            return open_environment(self._folder, map_bytes=map_bytes)
        except (OSError, StartRefused) as error:
            raise StorageFault(f"can't switch to the defragmented {self._folder / DATA_FILE}: {error}") from error

    def finish(self) -> None:
        self._finished.set()

    async def result(self) -> int:
        """Bytes returned to the file system. Raises DiskFull, Unavailable. Cancel it if the store closes or fails."""
        await self._finished.wait()
        if self._error is not None:
            raise self._error
        return self._released_bytes


def _clear_unused(path: Path, descriptor: int) -> None:
    """LMDB's copy leaves out free pages, but takes unused parts of the others along. Raises BadPage, OSError."""
    with PageFile(path) as file:
        for offset, data in Tree(file, file.checked_meta()).clearing_writes():
            written = 0
            while written < len(data):
                written += os.pwrite(descriptor, data[written:], offset + written)


def copy_bytes(file: Mapping[str, int]) -> int:
    """The size of the copy, from the file's `sizes`."""
    return file["used_bytes"] - file["reclaimable_bytes"]


def is_wasteful(file: Mapping[str, int]) -> bool:
    return file["reclaimable_bytes"] >= max(WASTE_BYTES_MIN, copy_bytes(file))


def require_space(folder: Path, size: int) -> None:
    """Raises DiskFull unless a copy of this size fits."""
    free, total = disk_space(folder)
    needed = size + min(HEADROOM_BYTES, floor_bytes(total, None) // 2)  # so a small disk that is full can recover
    if free < needed:
        raise DiskFull(f"defragmenting {folder} needs {needed // MIB} MiB of free space, but {free // MIB} MiB is free")
