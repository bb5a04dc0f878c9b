"""The snapshots that make a backup one moment of each keyspace.

Their tokens are kept with the backup's pieces, so a resumed run can continue at the same moment.

Invariant: a backup finishes even without a snapshot. The pieces' revisions decide whether a keyspace is consistent.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial

import msgspec

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.backup.destination import Destination
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.fetch import KeyspaceId
from kvstore.backups.backup.files import SNAPSHOTS
from kvstore.backups.backup.pins import Pins, SnapshotSource
from kvstore.backups.backup.store import AlreadyExists, put
from kvstore.base.errors import Invalid, KVError
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.position import Position
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS_MAX, SnapshotToken


class BackupSnapshots:
    """Keyspaces are identified by number, because a name may be reused."""

    def __init__(self, cluster: SnapshotSource, destination: Destination) -> None:
        self._cluster = cluster
        self._store = destination.store
        self._blocking = destination.blocking
        self._tokens: dict[int, SnapshotToken] = {}
        self._abandoned: dict[int, SnapshotToken] = {}  # of an earlier run; only to be released
        self._pins: dict[int, Pins] = {}  # of the keyspaces that this run has begun
        self.problems: dict[int, str] = {}  # why a keyspace is read per shard
        self.lost: dict[int, Position] = {}  # of the last snapshot that was forgotten
        with suppress(FileNotFoundError, ValueError, msgspec.MsgspecError, Invalid, BackupDamaged, KeyMismatch):
            saved = msgspec.json.decode(b"".join(self._store.read(SNAPSHOTS)), type=dict[int, str])
            self._tokens = {number: SnapshotToken.decode(token) for number, token in saved.items()}

    async def abandon(self) -> None:
        """Forget the earlier run's snapshots, so that no later run takes the pieces that a bucket keeps for its own."""
        self._abandoned, self._tokens = self._tokens, {}
        if self._abandoned:
            await self._blocking(partial(self._store.delete, SNAPSHOTS))

    async def position(self, keyspace: KeyspaceId, *, has_pieces: bool) -> Position | None:
        """The moment at which to read the keyspace, or None. The first call takes the snapshot."""
        number = keyspace.number
        if number not in self._pins:
            pins = self._pins[number] = Pins(self._cluster, keyspace.name)
            if (earlier := self._abandoned.pop(number, self._tokens.get(number))) is not None:
                await (pins.hold if has_pieces else pins.release)(earlier.encode())
            if not has_pieces:
                await self._take(number)
        return None if number in self.problems or number not in self._tokens else self._tokens[number].position

    async def _take(self, number: int) -> None:
        try:
            token = await self._pins[number].take(SNAPSHOT_TTL_MS_MAX)
        except KVError as error:
            self.problems[number] = error.message
            return
        self._tokens[number] = SnapshotToken.decode(token)
        await self._blocking(self._save)

    def _save(self) -> None:
        self._store.delete(SNAPSHOTS)
        with suppress(AlreadyExists):  # another run writes to the same bucket
            put(self._store, SNAPSHOTS, msgspec.json.encode({at: one.encode() for at, one in self._tokens.items()}))

    def pins(self) -> list[Pins]:
        """Those to renew."""
        return [pins for number, pins in self._pins.items() if number not in self.problems]

    async def release(self, number: int) -> None:
        if (pins := self._pins.pop(number, None)) is not None and number in self._tokens:
            await pins.release(self._tokens[number].encode())

    async def forget(self, number: int) -> None:
        """The next `position` takes another snapshot."""
        await self.release(number)
        if (token := self._tokens.pop(number, None)) is not None:
            self.lost[number] = token.position
        self.problems.pop(number, None)

    def is_lost(self, number: int, pieces: list[PieceInfo]) -> bool:
        """Whether the pieces differ from the snapshot for no reason that this run knows, as after earlier runs."""
        return bool(pieces) and number not in self.problems and bool(self.inconsistency(number, pieces))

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
