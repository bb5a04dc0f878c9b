"""The directory of a backup in progress: locking, file names and resuming.

Files end in .part until they are complete. manifest.json is written last and marks the backup as finished.

Invariant: only the lock holder writes to the directory.
Invariant: unrelated files are never touched.
Invariant: a piece is reused only after all its checksums are verified.
Invariant: all files of a finished backup are encrypted with the same key, or none is.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

from kvstore.backup import manifest
from kvstore.backup.cover import overlap
from kvstore.backup.encryption import KeyMismatch, Keys, key_id_of
from kvstore.backup.files import MANIFEST, PIECE, open_backup
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.piece import PART, PieceInfo, sync_folder
from kvstore.backup.piece_files import read_info
from kvstore.backup.store import DirectoryStore
from kvstore.system.private_files import FILE_MODE, make_private_directory

RESUME_MS_MAX = 24 * 3_600_000
"""Older pieces are fetched again, to bound the time span of a backup."""
LOCK_FILE = "backup.lock"
PACKED = "packed.tar" + PART
SNAPSHOTS = "snapshots.json"  # the tokens of an unfinished backup
_OTHER_FILES = (MANIFEST + PART, PACKED, LOCK_FILE, SNAPSHOTS)


class DirectoryRefused(Exception):
    """The directory cannot be used for a backup."""


class BackupDirectory:
    """`with BackupDirectory(path) as folder:`. Raises DirectoryRefused."""

    def __init__(self, path: Path, keys: Keys | None = None) -> None:
        self.path = path
        self.keys = keys
        self._lock = ExitStack()
        self._next = 1

    def __enter__(self) -> Self:
        try:
            make_private_directory(self.path)
        except OSError as error:
            raise DirectoryRefused(f"{self.path}: {error.strerror}") from None
        try:
            self._take_lock()
            self._look_around()
        except BaseException:
            self._lock.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.close()

    def _take_lock(self) -> None:
        try:
            self._lock.enter_context(_locked(self.path))
        except FileExistsError:
            raise DirectoryRefused(
                f"a backup is being written to {self.path} already; if it was killed, delete {LOCK_FILE} there"
            ) from None
        except BlockingIOError:
            raise DirectoryRefused(f"a backup is being written to {self.path} already") from None
        except OSError as error:
            raise DirectoryRefused(f"{self.path} can't be locked: {error.strerror}") from None

    def _look_around(self) -> None:
        names = sorted(entry.name for entry in self.path.iterdir())
        if MANIFEST in names:
            raise DirectoryRefused(f"{self.path} already holds a complete backup; choose another directory")
        for name in names:
            if not PIECE.fullmatch(name.removesuffix(PART)) and name not in _OTHER_FILES:
                raise DirectoryRefused(f"{self.path} is not empty: it holds {name!r}, which is not part of a backup")
        for name in names:
            if name.endswith(PART):
                (self.path / name).unlink()

    def new_piece(self) -> Path:
        """Where the next piece goes."""
        number, self._next = self._next, self._next + 1
        return self.path / f"piece-{number:06}.kvb"

    def take_over(
        self, *, cluster: str, now_ms: int, on_piece: Callable[[PieceInfo], None], on_dropped: Callable[[str], None]
    ) -> list[PieceInfo]:
        """Return an earlier run's valid, recent pieces and delete the rest.

        Raises DirectoryRefused if a piece belongs to another cluster, or KeyMismatch.
        """
        files = open_backup(self.path, self.keys)
        kept: list[PieceInfo] = []
        for path in sorted(self.path.iterdir()):
            shape = PIECE.fullmatch(path.name)
            if shape is None:
                continue
            self._next = max(self._next, int(shape[1]) + 1)
            try:
                info = read_info(files, path.name)
            except KeyMismatch as error:
                raise type(error)(f"cannot resume the backup in {self.path}: {error}") from None
            except BackupDamaged as error:
                on_dropped(f"fetching {path.name} again: {error}")
                path.unlink()
                continue
            if info.header.cluster != cluster:
                raise DirectoryRefused(
                    f"{path} belongs to another cluster, {info.header.cluster}; choose another directory"
                )
            if self.keys is not None and key_id_of(DirectoryStore(self.path).read(path.name)) != self.keys.ids[0]:
                on_dropped(f"fetching {path.name} again: it is encrypted with an earlier key")
                path.unlink()
                continue
            too_old = now_ms - info.header.taken_ms > RESUME_MS_MAX
            if too_old or any(overlap(info.range, one.range) for one in kept):
                on_dropped(f"fetching {path.name} again: it is {'too old' if too_old else 'a duplicate'}")
                path.unlink()
                continue
            kept.append(info)
            on_piece(info)
        return kept

    def _drop_unlisted(self, finished: manifest.Manifest) -> None:
        """A backup of one keyspace must not contain another's pieces from an interrupted run."""
        (self.path / SNAPSHOTS).unlink(missing_ok=True)
        listed = {piece.file for piece in finished.pieces}
        for path in list(self.path.iterdir()):
            if PIECE.fullmatch(path.name) and path.name not in listed:
                path.unlink()

    async def seal(self, finished: manifest.Manifest) -> None:
        """Finish the backup by writing its manifest."""
        self._drop_unlisted(finished)
        sync_folder(self.path)
        manifest.write(self.path, finished, self.keys)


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
