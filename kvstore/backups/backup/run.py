"""Takes a backup: one base of each keyspace, fetched until its keys are covered exactly once.

Each response states how much of the requested range the shard holds, so splits, merges and moves only change the number
of pieces.

Invariant: no key is in two pieces: only gaps are requested, and a piece lies within its requested range.
Invariant: a keyspace whose snapshot is lost is read again from its start. Only after RESTARTS is it read per shard.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Protocol

from kvstore.backup_format.cover import gaps
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.backup.destination import Destination
from kvstore.backups.backup.fetch import Fetcher, KeyspaceId, PieceRequest, PieceSource, busiest_first
from kvstore.backups.backup.piece_files import Advance
from kvstore.backups.backup.pins import SnapshotSource, keep_renewing
from kvstore.backups.backup.snapshots import BackupSnapshots
from kvstore.base.errors import Compacted, Forbidden, KVError, OnlyCopyDamaged, Unauthenticated
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import keyspace_range

STUCK_SECONDS = 60.0  # give up after this long without a new piece
SILENT_SECONDS = 5.0  # without a new piece, before the cause is reported
TRIES = 4  # per piece, before the keyspaces are listed again: it may be of one that was deleted
PAUSE_SECONDS = 0.3
RESTARTS = 2  # per keyspace and run


class BackupSource(PieceSource, SnapshotSource, Protocol):
    async def keyspaces(self) -> Sequence[KeyspaceId]:
        """Those to include. Raises KVError."""


class Stuck(Exception):
    """No shard could be read for STUCK_SECONDS."""


class BackupRun:
    def __init__(
        self,
        cluster: BackupSource,
        destination: Destination,
        advance: Advance,
        *,
        bytes_per_second: float,
        compress: bool,
        on_restart: Callable[[str], None] = lambda _keyspace: None,
        on_wait: Callable[[str], None] = lambda _reason: None,
    ) -> None:
        self._cluster = cluster
        self._destination = destination
        self._advance = advance
        self._snapshots = BackupSnapshots(cluster, destination)
        self._fetcher = Fetcher(
            cluster,
            destination.store,
            destination.blocking,
            bytes_per_second=bytes_per_second,
            compress=compress,
            tries=TRIES,
        )
        self._progressed = time.monotonic()
        self._restarts: Counter[int] = Counter()
        self._on_restart = on_restart
        self._on_wait = on_wait
        self._waiting = False  # on_wait was called, and no piece has arrived since
        self._listed: dict[int, str] = {}  # the names of all keyspaces that this run has seen
        self.deleted: list[str] = []  # those of them that the finished run left out
        self.pieces: defaultdict[int, list[PieceInfo]] = defaultdict(list)  # by keyspace number

    def adopt(self, piece: PieceInfo) -> None:
        """A piece of an earlier run."""
        self._keep(piece)
        self._advance(piece.records, piece.size)

    async def start_over(self, earlier: Sequence[PieceInfo]) -> None:
        """Discard an earlier run's snapshots and pieces."""
        await self._snapshots.abandon()
        for piece in earlier:
            self._destination.discard(piece.file)

    def _keep(self, piece: PieceInfo) -> None:
        self.pieces[piece.header.keyspace].append(piece)
        self._progressed, self._waiting = time.monotonic(), False

    async def run(self) -> dict[str, str]:
        """Fetch until the cluster's latest list of keyspaces is covered. Raises Stuck, KVError or StoreError.

        Returns why keyspaces are not one moment, by name.
        """
        self._progressed = time.monotonic()
        renewing = asyncio.create_task(keep_renewing(self._snapshots.pins))
        try:
            while (keyspaces := await self._round()) is None:
                pass
        finally:
            renewing.cancel()
            await asyncio.wait([renewing])
        included = {keyspace.number for keyspace in keyspaces}
        self.deleted = sorted({name for number, name in self._listed.items() if number not in included})
        reasons = {one.name: self._snapshots.inconsistency(one.number, self.pieces[one.number]) for one in keyspaces}
        return {name: reason for name, reason in sorted(reasons.items()) if reason}

    async def _round(self) -> Sequence[KeyspaceId] | None:
        """Fetch what is missing. Returns the keyspaces if nothing was."""
        try:
            keyspaces = await self._cluster.keyspaces()
        except KVError as error:
            await self._on_failure(error, "the list of keyspaces")
            return None
        self._listed |= {keyspace.number: keyspace.name for keyspace in keyspaces}
        for keyspace in keyspaces:
            if self._snapshots.is_lost(keyspace.number, self.pieces[keyspace.number]):
                await self._restart(keyspace)
        incomplete = [keyspace for keyspace in keyspaces if self._gaps(keyspace.number)]
        for keyspace in incomplete:
            try:
                await self._fetch(keyspace)
            except (KVError, BackupDamaged) as error:
                if isinstance(error, Compacted):
                    self._snapshots.problems[keyspace.number] = f"COMPACTED: {error}"
                    await self._restart(keyspace)
                await self._on_failure(error, f"keyspace {keyspace.name}")
        return None if incomplete else keyspaces

    async def _restart(self, keyspace: KeyspaceId) -> None:
        number = keyspace.number
        if self._restarts[number] < RESTARTS:
            self._restarts[number] += 1
            self._on_restart(keyspace.name)
            await self._snapshots.forget(number)
            for piece in self.pieces.pop(number, []):
                self._destination.discard(piece.file)

    async def _on_failure(self, error: Exception, subject: str) -> None:
        if isinstance(error, Forbidden | Unauthenticated | OnlyCopyDamaged):
            raise error
        idle = time.monotonic() - self._progressed
        if idle > STUCK_SECONDS:
            raise Stuck(f"no shard could be read for {STUCK_SECONDS:g} s: {subject}: {error}")
        if idle > SILENT_SECONDS and not self._waiting:
            self._waiting = True
            self._on_wait(f"{subject}: retrying for up to {STUCK_SECONDS:g} s: {error}")
        await asyncio.sleep(PAUSE_SECONDS)

    async def _fetch(self, keyspace: KeyspaceId) -> None:
        position = await self._snapshots.position(keyspace, has_pieces=bool(self.pieces[keyspace.number]))
        requests = [
            PieceRequest(keyspace, start, end, revision)
            for gap in self._gaps(keyspace.number)
            for start, end, revision in ([(*gap, None)] if position is None else position.within(*gap))
        ]
        requests = busiest_first(requests, self._snapshots.lost.get(keyspace.number))
        await self._fetcher.fetch(requests, self._destination.new_piece, self._advance, self._keep)
        await self._snapshots.release(keyspace.number)

    def _gaps(self, number: int) -> list[tuple[bytes, bytes]]:
        """As user keys. The end of the keyspace is the next one's prefix, so it becomes b""."""
        missing = gaps(keyspace_range(number), [piece.range for piece in self.pieces[number]])
        return [(start[KEYSPACE_PREFIX_BYTES:], end[KEYSPACE_PREFIX_BYTES:]) for start, end in missing]
