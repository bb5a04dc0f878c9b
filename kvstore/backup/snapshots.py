"""The snapshots that make a backup one moment of each keyspace.

Their tokens are kept with the backup's pieces, so an interrupted run can continue at the same moment.

Invariant: a backup never fails for lack of a snapshot. The pieces' revisions decide whether a keyspace is consistent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Protocol

import msgspec

from kvstore.backup.destination import Destination
from kvstore.backup.encryption import KeyMismatch
from kvstore.backup.fetch import KeyspaceId
from kvstore.backup.files import SNAPSHOTS
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.piece import PieceInfo
from kvstore.backup.store import AlreadyExists, put
from kvstore.base.errors import Invalid, KVError
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.position import Position
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS_MAX, SnapshotToken

RENEW_SECONDS = 60.0


class SnapshotSource(Protocol):
    """Methods raise KVError."""

    async def take(self, keyspace: str, ttl_ms: int) -> str:
        """Returns the snapshot's token. A failure is final."""

    async def renew(self, keyspace: str, snapshot: str, ttl_ms: int) -> None:
        """A TTL of 0 releases the snapshot."""


class BackupSnapshots:
    """Keyspaces are identified by number, because a name may be reused."""

    def __init__(self, cluster: SnapshotSource, destination: Destination) -> None:
        self._cluster = cluster
        self._store = destination.store
        self._blocking = destination.blocking
        self._tokens: dict[int, SnapshotToken] = {}
        self._names: dict[int, str] = {}  # of the keyspaces that this run has begun
        self.problems: dict[int, str] = {}  # why a keyspace is read per shard
        self.lost: dict[int, Position] = {}  # of the last snapshot that was forgotten
        with suppress(FileNotFoundError, ValueError, msgspec.MsgspecError, Invalid, BackupDamaged, KeyMismatch):
            saved = msgspec.json.decode(b"".join(self._store.read(SNAPSHOTS)), type=dict[int, str])
            self._tokens = {number: SnapshotToken.decode(token) for number, token in saved.items()}

    async def position(self, keyspace: KeyspaceId, *, has_pieces: bool) -> Position | None:
        """The moment at which to read the keyspace, or None. The first call takes the snapshot."""
        number = keyspace.number
        if number not in self._names:
            self._names[number] = keyspace.name
            await self._renew(number, SNAPSHOT_TTL_MS_MAX if has_pieces else 0)
            if not has_pieces:
                await self._take(number)
        return None if number in self.problems or number not in self._tokens else self._tokens[number].position

    async def _take(self, number: int) -> None:
        try:
            token = await self._cluster.take(self._names[number], SNAPSHOT_TTL_MS_MAX)
        except KVError as error:
            self.problems[number] = error.message
            return
        self._tokens[number] = SnapshotToken.decode(token)
        await self._blocking(self._save)

    def _save(self) -> None:
        self._store.delete(SNAPSHOTS)
        with suppress(AlreadyExists):  # another run writes to the same bucket
            put(self._store, SNAPSHOTS, msgspec.json.encode({at: one.encode() for at, one in self._tokens.items()}))

    async def keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            for number in sorted(self._names.keys() - self.problems.keys()):
                await self._renew(number, SNAPSHOT_TTL_MS_MAX)

    async def release(self, number: int) -> None:
        await self._renew(number, 0)
        self._names.pop(number, None)

    async def forget(self, number: int) -> None:
        """The next `position` takes another snapshot."""
        await self.release(number)
        if (token := self._tokens.pop(number, None)) is not None:
            self.lost[number] = token.position
        self.problems.pop(number, None)

    def is_lost(self, number: int, pieces: list[PieceInfo]) -> bool:
        """Whether the pieces differ from the snapshot for no reason that this run knows, as after earlier runs."""
        return bool(pieces) and number not in self.problems and bool(self.inconsistency(number, pieces))

    async def _renew(self, number: int, ttl_ms: int) -> None:
        if number in self._tokens and number in self._names:
            with suppress(KVError):  # a lost snapshot shows when a shard is read, and an unreleased one expires
                await self._cluster.renew(self._names[number], self._tokens[number].encode(), ttl_ms)

    def inconsistency(self, number: int, pieces: Iterable[PieceInfo]) -> str:
        """Why the keyspace's pieces are not one moment; empty if they are."""
        token = self._tokens.get(number)
        if token is not None and all(
            revision == piece.header.revision
            for piece in pieces
            for _, _, revision in token.position.within(*(key[KEYSPACE_PREFIX_BYTES:] for key in piece.range))
        ):
            return ""
        return self.problems.get(number, "the interrupted run left no snapshot")
