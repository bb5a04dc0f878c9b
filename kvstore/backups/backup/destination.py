"""The store of a backup in progress: file names, resuming and finishing. directory.py adds a lock.

Without a lock, as in a bucket, two runs may write at once. The manifest of the first to finish is correct, because no
two runs use the same file name, and no piece is deleted until a manifest exists. The second is refused.

Invariant: manifest.json is written last, and never replaced.
Invariant: unrelated files are never touched.
Invariant: a piece is reused only after all its checksums are verified.
Invariant: all files of a finished backup are encrypted with the same key, or none is.
"""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Self

from kvstore.backup_format.cover import overlap
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.backup import manifest
from kvstore.backups.backup.encryption import KeyMismatch, Keys, key_id_of
from kvstore.backups.backup.fetch import Blocking
from kvstore.backups.backup.files import MANIFEST, PIECE, SNAPSHOTS
from kvstore.backups.backup.piece_files import read_info
from kvstore.backups.backup.store import AlreadyExists, EncryptedStore, Store, put

RESUME_MS_MAX = 24 * 3_600_000
"""Older pieces are fetched again, to bound the time span of a backup."""


class DestinationRefused(Exception):
    """The location cannot be used for a backup."""


class Destination:
    """A context manager. Methods raise DestinationRefused and StoreError."""

    def __init__(self, url: str, backend: Store, keys: Keys | None, blocking: Blocking) -> None:
        self.url = url
        self.store = EncryptedStore(backend, keys)
        self.blocking = blocking
        self._backend = backend
        self._keys = keys
        self._run = "-" + secrets.token_hex(8)  # in the names of the pieces
        self._next = 1

    def __enter__(self) -> Self:
        self._require_unfinished(self.store.list())
        return self

    def __exit__(self, *_: object) -> None:
        return

    def _require_unfinished(self, names: list[str]) -> None:
        if MANIFEST in names:
            raise DestinationRefused(f"{self.url} already holds a complete backup; choose another location")
        for name in names:
            if not PIECE.fullmatch(name) and name != SNAPSHOTS:
                raise DestinationRefused(f"{self.url} is not empty: it holds {name!r}, which is not part of a backup")

    def new_piece(self) -> str:
        number, self._next = self._next, self._next + 1
        return f"piece-{number:06}{self._run}.kvb"

    async def take_over(
        self, *, cluster: str, now_ms: int, on_piece: Callable[[PieceInfo], None], on_dropped: Callable[[str], None]
    ) -> list[PieceInfo]:
        """Return an earlier run's valid, recent pieces. Also raises KeyMismatch."""
        kept: list[PieceInfo] = []
        for shape in filter(None, map(PIECE.fullmatch, await self.blocking(self.store.list))):
            self._next = max(self._next, int(shape[1]) + 1)
            try:
                kept.append(await self.blocking(partial(self._reusable, shape[0], cluster, now_ms, kept)))
            except KeyMismatch as error:
                raise type(error)(f"cannot resume or replace the backup in {self.url}: {error}") from None
            except (BackupDamaged, FileNotFoundError) as error:
                on_dropped(f"fetching {shape[0]} again: {error}")
                self.discard(shape[0])
            else:
                on_piece(kept[-1])
        return kept

    def _reusable(self, name: str, cluster: str, now_ms: int, kept: list[PieceInfo]) -> PieceInfo:
        """Raises BackupDamaged with the reason if it is not."""
        info = read_info(self.store, name)
        if info.header.cluster != cluster:
            other = info.header.cluster
            raise DestinationRefused(
                f"{name} in {self.url} belongs to another cluster, {other}; choose another location"
            )
        if self._keys is not None and key_id_of(self._backend.read(name)) != self._keys.ids[0]:
            raise BackupDamaged("it is encrypted with an earlier key")
        if now_ms - info.header.taken_ms > RESUME_MS_MAX:
            raise BackupDamaged("it is too old")
        if any(overlap(info.range, one.range) for one in kept):
            raise BackupDamaged("it is a duplicate")
        return info

    def discard(self, name: str) -> None:
        """The piece stays until `seal`, because another run may list it."""

    async def seal(self, finished: manifest.Manifest) -> None:
        """Finish the backup by writing its manifest."""
        try:
            await self.blocking(partial(put, self.store, MANIFEST, manifest.encode(finished)))
        except AlreadyExists:
            raise DestinationRefused(f"another backup to {self.url} finished first; choose another location") from None
        await self.blocking(partial(self._drop_unlisted, finished))

    def _drop_unlisted(self, finished: manifest.Manifest) -> None:
        """A backup of one keyspace must not contain another's pieces from an interrupted run."""
        listed = {piece.file for piece in finished.pieces}
        for name in self.store.list():
            if name == SNAPSHOTS or (PIECE.fullmatch(name) and name not in listed):
                self.store.delete(name)
