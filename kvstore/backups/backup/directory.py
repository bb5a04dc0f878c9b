"""A local directory as the destination of a backup.

Invariant: only the lock holder writes to the directory. So its pieces are simply numbered, and deleted once useless.
"""

import math
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from kvstore.backups.backup import manifest
from kvstore.backups.backup.destination import Destination, DestinationRefused
from kvstore.backups.backup.encryption import Keys
from kvstore.backups.backup.files import MANIFEST, PIECE
from kvstore.backups.backup.store import (
    LOST_AND_FOUND,
    UPLOADS,
    DirectoryStore,
    FileUpload,
    StoreError,
    Upload,
    check_name,
)
from kvstore.system.private_files import FILE_MODE, make_private_directory

PART = ".part"
LOCK_FILE = "backup.lock"
PACKED = "packed.tar" + PART


class BackupDirectory(Destination):
    def __init__(self, path: Path, keys: Keys | None = None) -> None:
        super().__init__(str(path), _LockedStore(path), keys, _directly)
        self.path = path
        self._run = ""
        self._lock = ExitStack()

    def __enter__(self) -> Self:
        try:
            make_private_directory(self.path)
        except OSError as error:
            raise DestinationRefused(f"{self.path}: {error.strerror}") from None
        try:
            self._take_lock()
            names = set(os.listdir(self.path)) - {LOCK_FILE, UPLOADS, LOST_AND_FOUND}
            partial = set(filter(_is_partial, names))
            self._require_unfinished(sorted(names - partial))
            for name in partial:
                self.discard(name)
            self.store.clean(-math.inf)  # whatever the file server's clock says
        except BaseException:
            self._lock.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError, StoreError):
            self.store.clean(-math.inf)
            (self.path / UPLOADS).rmdir()
        self._lock.close()

    def _take_lock(self) -> None:
        try:
            self._lock.enter_context(_locked(self.path))
        except FileExistsError:
            raise DestinationRefused(
                f"a backup is being written to {self.path} already; if it was killed, delete {LOCK_FILE} there"
            ) from None
        except BlockingIOError:
            raise DestinationRefused(f"a backup is being written to {self.path} already") from None
        except OSError as error:
            raise DestinationRefused(f"{self.path} can't be locked: {error.strerror}") from None

    def discard(self, name: str) -> None:
        self.store.delete(name)

    async def seal(self, finished: manifest.Manifest) -> None:
        self._drop_unlisted(finished)  # first, so that a crash cannot leave them in a finished backup
        await super().seal(finished)


def _is_partial(name: str) -> bool:
    """An unfinished tar, or a file that 0.4 or earlier was writing."""
    whole = name.removesuffix(PART)
    return name == PACKED or (whole != name and (whole == MANIFEST or PIECE.fullmatch(whole) is not None))


async def _directly[T](call: Callable[[], T], /) -> T:
    """Without a thread, no write can outlast the lock."""
    return call()


class _LockedStore(DirectoryStore):
    """The lock keeps names unique, so this needs no hard links, which FAT and many network shares lack."""

    def upload(self, name: str) -> Upload:
        return _RenamingUpload(self.path, check_name(name), replace=False)


class _RenamingUpload(FileUpload):
    def _publish(self) -> bool:
        if free := not self._path.exists():
            self._part.rename(self._path)
        return free


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Raises BlockingIOError if another process holds the flock, or FileExistsError if LOCK_FILE exists.

    LOCK_FILE is for platforms without flock. Unlike a flock, it outlives a process that is killed.
    """
    with ExitStack() as release:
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
