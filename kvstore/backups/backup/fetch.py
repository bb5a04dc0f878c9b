"""Copies the pieces of a backup, or of an archive's cut, from the cluster to the store.

Invariant: a piece is committed only if it is exactly what was requested: this keyspace, range and pair of revisions.
Invariant: bases and increments have separate streams, so that no base, however large, delays an increment.
Invariant: memory is bounded by one block and one upload per stream.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from kvstore.backup_format.frames import BackupDamaged, Frame, Kind, PieceHeader, decode_header
from kvstore.backup_format.piece import PieceCheck, PieceEncoder, PieceInfo
from kvstore.backups.backup.piece_files import Advance as Advance
from kvstore.backups.backup.store import Store, StoreError
from kvstore.base.errors import Compacted, Forbidden, Invalid, KVError, OnlyCopyDamaged, Unauthenticated
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES, SNAPSHOT_CHUNK_BYTES
from kvstore.base.position import Position
from kvstore.base.rate_limit import TokenBucket
from kvstore.base.shards import keyspace_range
from kvstore.base.tasks import Tasks
from kvstore.operations.snapshots import SnapshotToken
from kvstore.system.retries import doubling, retry

STREAMS_PER_KEYSPACE = 2
BASE_STREAMS = 4
INCREMENT_STREAMS = 16
TRIES = 8  # per piece: about 25 s of pauses, enough for an election or a restart
PAUSE_SECONDS = 0.2  # doubles
_FAILURES = (KVError, StoreError, BackupDamaged)
_FINAL = (Compacted, Forbidden, Unauthenticated, Invalid, OnlyCopyDamaged)


class Blocking(Protocol):
    def __call__[T](self, call: Callable[[], T], /) -> Awaitable[T]:
        """Run a call that waits for the store, without holding up the event loop."""


class KeyspaceId(Protocol):
    @property
    def cluster(self) -> str: ...

    @property
    def number(self) -> int: ...

    @property
    def name(self) -> str: ...


@dataclass(frozen=True, slots=True)
class PieceRequest:
    keyspace: KeyspaceId
    start: bytes  # user keys
    end: bytes  # b"" = the end of the keyspace
    revision: int | None  # None: whichever the shard has, for a backup without a snapshot
    since: int | None = None  # None for a base
    pin: bytes = b""  # of the older cut, or of a base's own; a backup has none


class PieceSource(Protocol):
    def read(self, request: PieceRequest) -> AsyncGenerator[Frame]:
        """The frames of one piece, which begins at `request.start` and may end early. Raises KVError, BackupDamaged."""


def requests_for(keyspace: KeyspaceId, new: SnapshotToken, old: SnapshotToken | None) -> Iterator[PieceRequest]:
    """One for each range in which both cuts have a single revision. Without `old`, those of a base."""
    for start, end, revision in new.position.within(b"", b""):
        if old is None:
            yield PieceRequest(keyspace, start, end, revision, None, new.pin)
            continue
        for low, high, since in old.position.within(start, end):
            if since > revision:
                raise Compacted("the keyspace's revisions went back")
            yield PieceRequest(keyspace, low, high, revision, since, old.pin)


def busiest_first(requests: Iterable[PieceRequest], earlier: Position | None = None) -> list[PieceRequest]:
    """Order by the number of changes, since `earlier` or ever.

    A shard keeps only so many changes for a snapshot. The more data the other shards hold, the surer a busy one is to
    lose the snapshot while it waits for them.
    """
    return sorted(requests, key=lambda one: (0 if earlier is None else earlier.at(one.start)) - (one.revision or 0))


class Fetcher:
    def __init__(
        self,
        cluster: PieceSource,
        store: Store,
        blocking: Blocking,
        *,
        bytes_per_second: float,
        compress: bool = True,
        tries: int = TRIES,
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._blocking = blocking
        self._compress = compress
        self._tries = tries
        self._bucket = TokenBucket(rate=bytes_per_second, burst=SNAPSHOT_CHUNK_BYTES)
        self._base_streams = asyncio.Semaphore(BASE_STREAMS)
        self._increment_streams = asyncio.Semaphore(INCREMENT_STREAMS)

    async def fetch(
        self,
        requests: list[PieceRequest],
        new_name: Callable[[], str],
        advance: Advance,
        keep: Callable[[PieceInfo], None] = lambda _: None,
    ) -> tuple[PieceInfo, ...]:
        """The stored pieces in key order. `keep` gets each at once. Raises KVError, StoreError or BackupDamaged."""
        queue = requests[::-1]
        pieces: list[PieceInfo] = []

        async def work() -> None:
            while queue:
                request = queue.pop()
                piece = await self._persist(request, new_name, advance)
                if piece.file:
                    pieces.append(piece)
                    keep(piece)
                if piece.header.end < _full_range(request)[1]:
                    queue.append(replace(request, start=piece.header.end[KEYSPACE_PREFIX_BYTES:]))

        tasks = Tasks()
        try:
            await asyncio.gather(*(tasks.spawn(work(), awaited=True) for _ in range(STREAMS_PER_KEYSPACE)))
        finally:
            await tasks.close()
        return tuple(sorted(pieces, key=lambda piece: piece.range))

    async def _persist(self, request: PieceRequest, new_name: Callable[[], str], advance: Advance) -> PieceInfo:
        """A piece holds no stream while it waits to be retried."""

        async def attempt() -> PieceInfo:
            async with self._base_streams if request.since is None else self._increment_streams:
                if request.since is not None and request.since == request.revision:
                    return await self._confirm(request)
                return await self._copy(request, new_name(), advance)

        def pause(_: Exception, failures: int) -> float:
            new_name()  # skipping a number tells pruning that a failed upload may have left a file
            return doubling(failures, PAUSE_SECONDS)

        return await retry(attempt, _FAILURES, when=lambda e: not isinstance(e, _FINAL), pause=pause, tries=self._tries)

    async def _confirm(self, request: PieceRequest) -> PieceInfo:
        """Nothing is stored for an unchanged range. Only its shard knows that it was pinned, and so missed no TTL."""
        check = PieceCheck()
        async with aclosing(self._cluster.read(request)) as frames:
            async for frame in frames:
                _check_frame(frame, request)
                if check.accept(frame):
                    raise BackupDamaged("the node returned changes between equal revisions")
        return check.info("", "", 0)

    async def _copy(self, request: PieceRequest, name: str, advance: Advance) -> PieceInfo:
        loop = asyncio.get_running_loop()
        upload = await self._blocking(lambda: self._store.upload(name).__enter__())
        try:
            encoder = PieceEncoder(upload.write, compress=self._compress)
            async with aclosing(self._cluster.read(request)) as frames:
                async for frame in frames:
                    _check_frame(frame, request)
                    advance(await self._blocking(partial(encoder.add, frame)), len(frame.body))
                    await asyncio.sleep(self._bucket.reserve(len(frame.body), now=loop.time()))
            piece = encoder.info(name)
            await self._blocking(upload.commit)
        finally:
            with suppress(StoreError):  # Store.clean discards what remains
                await self._blocking(lambda: upload.__exit__(None, None, None))
        return piece


def _full_range(request: PieceRequest) -> tuple[bytes, bytes]:
    prefix, end = keyspace_range(request.keyspace.number)
    return prefix + request.start, prefix + request.end if request.end else end


def _check_frame(frame: Frame, request: PieceRequest) -> None:
    if frame.kind is Kind.HEADER:
        _check_header(decode_header(frame.body), request)


def _check_header(header: PieceHeader, request: PieceRequest) -> None:
    start, end = _full_range(request)
    if header.cluster != request.keyspace.cluster:
        raise BackupDamaged(f"the node belongs to another cluster, {header.cluster}")
    if header.keyspace != request.keyspace.number or header.start != start or not start < header.end <= end:
        raise BackupDamaged(f"the node returned another range of shard {header.shard} than was requested")
    if request.revision not in (None, header.revision) or header.since != request.since:
        raise BackupDamaged(f"the node returned other revisions of shard {header.shard} than were requested")
