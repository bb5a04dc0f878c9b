"""Single-file backups: an uncompressed tar of the pieces, followed by the manifest.

The backup is staged and packed in PATH.part, then renamed. A crash leaves either resumable pieces or the complete file.

Invariant: the file is complete and fsynced before it is renamed to PATH. An existing file is never replaced.
"""

import asyncio
import contextlib
import io
import os
import tarfile
from pathlib import Path
from typing import Self

from kvstore.backup_format.piece import sync_folder
from kvstore.backups.backup import manifest
from kvstore.backups.backup.destination import DestinationRefused
from kvstore.backups.backup.directory import PACKED, PART, BackupDirectory
from kvstore.backups.backup.encryption import Keys, encrypt
from kvstore.backups.backup.files import MANIFEST
from kvstore.storage.syscalls import sync_file
from kvstore.system.private_files import FILE_MODE, create_private

SUFFIX = ".tar"


def place_for(path: Path, keys: Keys | None = None) -> BackupDirectory:
    """Choose the destination type: a single file if the name ends in .tar, otherwise a directory."""
    kind = ArchiveDirectory if path.suffix == SUFFIX and not path.is_dir() else BackupDirectory
    return kind(path, keys)


class ArchiveDirectory(BackupDirectory):
    def __init__(self, path: Path, keys: Keys | None = None) -> None:
        super().__init__(path.with_name(path.name + PART), keys)
        self._archive = path

    def __enter__(self) -> Self:
        self._refuse_existing()
        return super().__enter__()

    def __exit__(self, *details: object) -> None:
        super().__exit__(*details)
        with contextlib.suppress(OSError):  # it stays if it holds pieces to resume from, or unrelated files
            self.path.rmdir()

    def _refuse_existing(self) -> None:
        if self._archive.exists():
            left = f"; {self.path}, left by an interrupted run, may be deleted" if self.path.exists() else ""
            raise DestinationRefused(f"{self._archive} already exists; choose another name{left}")

    async def seal(self, finished: manifest.Manifest) -> None:
        """Pack the pieces, which doubles the space used. On any failure, such as an OSError, they are kept."""
        self._drop_unlisted(finished)
        packed = self.path / PACKED
        try:
            await self._pack(packed, finished)
            self._refuse_existing()
            packed.rename(self._archive)
        finally:
            packed.unlink(missing_ok=True)
        sync_folder(self._archive.parent)
        for piece in finished.pieces:
            (self.path / piece.file).unlink()

    async def _pack(self, packed: Path, finished: manifest.Manifest) -> None:
        with create_private(packed) as file:
            with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as tar:
                for piece in finished.pieces:
                    with (self.path / piece.file).open("rb") as source:
                        tar.addfile(_member(piece.file, os.fstat(source.fileno()).st_size, finished), source)
                    await asyncio.sleep(0)  # lets Ctrl-C cancel the task
                text = encrypt(manifest.encode(finished), MANIFEST, self._keys)
                tar.addfile(_member(MANIFEST, len(text), finished), io.BytesIO(text))
            file.flush()
            sync_file(file.fileno())


def _member(name: str, size: int, finished: manifest.Manifest) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.size = size
    member.mode = FILE_MODE
    member.mtime = finished.ended_ms // 1_000
    return member
