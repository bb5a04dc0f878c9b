"""Fetches key ranges until every keyspace is covered exactly once.

Each response states how much of the requested range the shard holds, so splits, merges and moves only change the number
of pieces. A failed range is retried on another node.

Invariant: no key is in two pieces: ranges in flight never overlap, and a piece lies within its requested range.
Invariant: memory is bounded by PARALLEL streams of one block each.
Invariant: the manifest is written only after coverage has been checked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass

from kvstore.backup.cover import Overlap, Range, gaps, overlap
from kvstore.backup.directory import BackupDirectory
from kvstore.backup.frames import BackupDamaged, Frame, Kind, PieceHeader, decode_header
from kvstore.backup.manifest import Manifest
from kvstore.backup.piece import PieceInfo, PieceWriter
from kvstore.base.limits import SNAPSHOT_CHUNK_BYTES
from kvstore.base.rate_limit import TokenBucket
from kvstore.base.shards import keyspace_prefix
from kvstore.cli import failure
from kvstore.cli.backups.backup_scope import BackupScope
from kvstore.cli.backups.backup_snapshots import BackupSnapshots
from kvstore.cli.backups.shard_reader import Failed, PinLost, ShardReader
from kvstore.cli.failure import CommandFailed
from kvstore.cli.progress import Progress
from kvstore.cli.render import note
from kvstore.cli.rest import NotReached, Rest
from kvstore.cli.shard_routes import END, ShardRoute, parse_routes

PARALLEL = 2
STUCK_SECONDS = 60.0  # give up after this long without a new piece
PAUSE_SECONDS = 0.3


@dataclass(frozen=True, slots=True)
class RangeRequest:
    """A range of user keys to fetch, and the shard expected to hold its start."""

    keyspace: int
    route: ShardRoute
    range: Range


def user_range(header: PieceHeader) -> Range:
    prefix = keyspace_prefix(header.keyspace)
    end = header.end[len(prefix) :] if header.end.startswith(prefix) else END
    return header.start[len(prefix) :], end


class BackupRun:
    def __init__(
        self,
        rest: Rest,
        scope: BackupScope,
        folder: BackupDirectory,
        progress: Progress,
        *,
        bytes_per_second: float,
        compress: bool,
    ) -> None:
        self._rest = rest
        self._scope = scope
        self._folder = folder
        self._snapshots = BackupSnapshots(rest, folder)
        self._progress = progress
        self._bucket = TokenBucket(rate=bytes_per_second, burst=SNAPSHOT_CHUNK_BYTES)
        self._compress = compress
        self._size = 0  # stored bytes, fetched or reused
        self._problem = ""  # the last one
        self._reader = ShardReader(rest)
        self.cluster = ""
        self.keyspaces: dict[str, int] = {}  # numbers, by name
        self.pieces: list[PieceInfo] = []

    def adopt(self, piece: PieceInfo) -> None:
        """A piece of an earlier run."""
        self.pieces.append(piece)
        self._advance(piece.records, piece.size)

    async def run(self) -> Manifest:
        """Raises CommandFailed, OSError (the disk)."""
        async with self._reader:
            renewing = asyncio.create_task(self._snapshots.keep_renewing())
            try:
                await self._fetch()
            finally:
                renewing.cancel()
                await asyncio.wait([renewing])
        for piece in [one for one in self.pieces if one.header.keyspace not in self.keyspaces.values()]:
            self.pieces.remove(piece)  # its keyspace has been deleted since
            (self._folder.path / piece.file).unlink()
        try:
            finished = await self._scope.manifest_of(self.cluster, self.keyspaces, self.pieces, self._per_shard())
        except BackupDamaged as error:
            raise CommandFailed("DAMAGED", str(error)) from None
        await self._folder.seal(finished)
        return finished

    async def _fetch(self) -> None:
        last = time.monotonic()
        while requests := await self._missing_ranges():
            before = len(self.pieces)
            await self._take_all(requests)
            if len(self.pieces) > before:
                last = time.monotonic()
            elif time.monotonic() - last > STUCK_SECONDS:
                raise self._stuck()
            else:
                await asyncio.sleep(PAUSE_SECONDS)

    def _per_shard(self) -> list[str]:
        """Warn of the keyspaces that are not one moment, and return their names."""
        names = []
        for name, number in sorted(self.keyspaces.items()):
            if not self._snapshots.is_consistent(number, self.pieces):
                reason = self._snapshots.problems.get(number, "the interrupted run left no snapshot")
                note(f"warning: keyspace {name} is consistent only per shard: {reason}")
                names.append(name)
        return names

    def _stuck(self) -> CommandFailed:
        return CommandFailed(
            "UNAVAILABLE",
            f"no shard could be read for {STUCK_SECONDS:g} s: {self._problem or 'some shards have no route'}",
            hint=f"check kvctl status, then run the command again to resume; {len(self.pieces)} pieces are kept",
            exit_code=failure.FAILED,
        )

    # -- what is missing

    async def _missing_ranges(self) -> list[RangeRequest]:
        """Return the missing ranges, split by shard; [] if the backup is complete.

        Waits until at least one missing range has a route. Raises CommandFailed.
        """
        began = time.monotonic()
        while True:
            routes = await self._routes()
            missing = {number: self._gaps(number) for number in sorted(self.keyspaces.values())}
            if routes and not any(missing.values()):
                return []
            requests = [
                RangeRequest(number, route, part)
                for route in routes
                for number in (self._number(route.keyspace),)
                for gap in missing.get(number, ())
                if (part := overlap(gap, (route.start, route.end))) is not None
            ]
            if requests:
                return _disjoint(requests)
            if time.monotonic() - began > STUCK_SECONDS:
                raise self._stuck()
            await asyncio.sleep(PAUSE_SECONDS)

    async def _routes(self) -> list[ShardRoute]:
        """Fetch the routes and refresh `keyspaces`. Returns [] while the cluster is unavailable."""
        try:
            self.keyspaces = await self._scope.keyspaces()
            return parse_routes(await self._rest.get("/v1/routes"))
        except CommandFailed as failed:
            if failed.code not in ("UNREACHABLE", "UNAVAILABLE", "OVERLOADED"):
                raise
            self._problem = failed.message
            return []

    def _number(self, name: str) -> int:
        """The keyspace's number. A node that does not know the name reports the number in its place."""
        return self.keyspaces.get(name) or (int(name) if name.isdecimal() else 0)

    def _gaps(self, keyspace: int) -> list[Range]:
        ranges = [user_range(piece.header) for piece in self.pieces if piece.header.keyspace == keyspace]
        try:
            return gaps((b"", END), ranges)
        except Overlap as error:
            raise AssertionError(f"keyspace {keyspace}: {error}") from error

    # -- one piece

    async def _take_all(self, requests: Sequence[RangeRequest]) -> None:
        queue = list(reversed(requests))

        async def work() -> None:
            while queue:
                await self._take(queue.pop())

        workers = [asyncio.ensure_future(work()) for _ in range(PARALLEL)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)

    async def _take(self, request: RangeRequest) -> None:
        """Try each source until one delivers; otherwise the range stays missing."""
        for endpoint in self._reader.sources(request.route):
            before = self._size
            try:
                self.pieces.append(await self._take_from(endpoint, request))
                if not self._gaps(request.keyspace):
                    await self._snapshots.release(request.keyspace)
                return
            except (Failed, NotReached, BackupDamaged) as error:
                if isinstance(error, PinLost):
                    self._snapshots.problems[request.keyspace] = str(error)
                self._problem = f"shard {request.route.shard} at {endpoint}: {error}"
                self._advance(0, before - self._size)

    async def _take_from(self, endpoint: str, request: RangeRequest) -> PieceInfo:
        low, high = request.range
        arguments: dict[str, int] = {}
        name = next(name for name, number in self.keyspaces.items() if number == request.keyspace)
        has_pieces = any(piece.header.keyspace == request.keyspace for piece in self.pieces)
        position = await self._snapshots.position(request.keyspace, name, has_pieces=has_pieces)
        if position is not None:
            _, end, arguments["revision"] = next(position.within(low, b""))
            high = min(high, end or END)
        loop = asyncio.get_running_loop()
        with PieceWriter(self._folder.new_piece(), compress=self._compress, keys=self._folder.keys) as piece:
            async with aclosing(self._reader.frames(endpoint, request.route.shard, (low, high), arguments)) as frames:
                async for frame in frames:
                    if frame.kind is Kind.HEADER:
                        self._check_header(frame, request)
                    self._advance(piece.add(frame), len(frame.body))
                    await asyncio.sleep(self._bucket.reserve(len(frame.body), now=loop.time()))
            return piece.finish()

    def _check_header(self, frame: Frame, request: RangeRequest) -> None:
        header = decode_header(frame.body)
        low, high = user_range(header)
        if header.cluster != self.cluster:
            raise Failed(f"the node belongs to another cluster, {header.cluster}")
        if header.keyspace != request.keyspace or low != request.range[0] or not low < high <= request.range[1]:
            raise Failed(f"the node returned the wrong range: {low!r} to {high!r} of keyspace {header.keyspace}")

    def _advance(self, records: int, size: int) -> None:
        self._size += size
        self._progress.advance(keys=records, position=self._size)


def _disjoint(requests: Sequence[RangeRequest]) -> list[RangeRequest]:
    """Drop overlapping requests, which routes from different shard epochs can produce."""
    apart: list[RangeRequest] = []
    for request in requests:
        if not any(
            one.keyspace == request.keyspace and overlap(one.range, request.range) is not None for one in apart[-1:]
        ):
            apart.append(request)
    return apart
