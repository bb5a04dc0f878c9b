"""The snapshots that make a backup one moment of each keyspace.

Their tokens are kept in the backup's directory, so an interrupted run can continue at the same moment.

Invariant: a backup never fails for lack of a snapshot. The pieces' revisions decide whether a keyspace is consistent.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import quote

import msgspec

from kvstore.backup.directory import SNAPSHOTS, BackupDirectory
from kvstore.backup.encryption import KeyMismatch, encrypt
from kvstore.backup.files import open_backup
from kvstore.backup.frames import BackupDamaged
from kvstore.backup.piece import PieceInfo
from kvstore.base.errors import Invalid
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.position import Position
from kvstore.base.versions import Feature
from kvstore.cli.cluster_version import needs_upgrade
from kvstore.cli.failure import CommandFailed
from kvstore.cli.rest import Rest
from kvstore.operations.snapshots import SNAPSHOT_TTL_MS_MAX, SnapshotToken
from kvstore.system.private_files import create_private

TTL = f"?ttl={SNAPSHOT_TTL_MS_MAX // 1_000}"
RENEW_SECONDS = 60.0
PATIENCE_SECONDS = 15.0
PAUSE_SECONDS = 0.3
_TEMPORARY = ("UNREACHABLE", "UNAVAILABLE", "OVERLOADED", "TIMEOUT")


class BackupSnapshots:
    """Keyspaces are identified by number, because a name may be reused."""

    def __init__(self, rest: Rest, folder: BackupDirectory) -> None:
        self._rest = rest
        self._file = folder.path / SNAPSHOTS
        self._keys = folder.keys
        self._taking = asyncio.Lock()
        self._tokens: dict[int, SnapshotToken] = {}
        self._paths: dict[int, str] = {}  # of the keyspaces that this run has begun
        self.problems: dict[int, str] = {}  # why a keyspace is read per shard
        with suppress(FileNotFoundError, ValueError, msgspec.MsgspecError, Invalid, BackupDamaged, KeyMismatch):
            text = b"".join(open_backup(folder.path, folder.keys).read(SNAPSHOTS))
            saved = msgspec.json.decode(text, type=dict[int, str])
            self._tokens = {number: SnapshotToken.decode(token) for number, token in saved.items()}

    async def position(self, number: int, name: str, *, has_pieces: bool) -> Position | None:
        """The moment at which to read the keyspace, or None. The first call takes the snapshot."""
        async with self._taking:
            if number not in self._paths:
                self._paths[number] = f"/v1/snapshots/{quote(name, safe='')}"
                await self._send("PUT" if has_pieces else "DELETE", number)
                if not has_pieces:
                    await self._take(number)
        return None if number in self.problems or number not in self._tokens else self._tokens[number].position

    async def _take(self, number: int) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                taken = await self._rest.change("POST", self._paths[number] + TTL)
                break
            except CommandFailed as failed:
                final = failed.code not in _TEMPORARY or await needs_upgrade(self._rest, failed, Feature.HISTORY)
                if final or time.monotonic() > deadline:
                    old = failed.code == "NOT_FOUND"
                    self.problems[number] = "snapshots need version 0.3 on every node" if old else failed.message
                    return
            await asyncio.sleep(PAUSE_SECONDS)
        self._tokens[number] = SnapshotToken.decode(taken["snapshot"])
        self._file.unlink(missing_ok=True)
        text = msgspec.json.encode({number: token.encode() for number, token in self._tokens.items()})
        with create_private(self._file) as file:
            file.write(encrypt(text, SNAPSHOTS, self._keys))

    async def keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            for number in self._paths.keys() - self.problems.keys():
                await self._send("PUT", number)

    async def release(self, number: int) -> None:
        await self._send("DELETE", number)
        self._paths.pop(number, None)

    async def _send(self, method: str, number: int) -> None:
        if number in self._tokens and number in self._paths:
            path = self._paths[number] + (TTL if method == "PUT" else "")
            with suppress(CommandFailed):  # a lost snapshot shows when a shard is read, and an unreleased one expires
                await self._rest.change(method, path, {"snapshot": self._tokens[number].encode()})

    def is_consistent(self, number: int, pieces: Sequence[PieceInfo]) -> bool:
        token = self._tokens.get(number)
        return token is not None and all(
            revision == piece.header.revision
            for piece in pieces
            if piece.header.keyspace == number
            for _, _, revision in token.position.within(*(key[KEYSPACE_PREFIX_BYTES:] for key in piece.range))
        )
