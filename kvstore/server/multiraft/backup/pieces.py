"""Opens a key range of a shard at one applied index, for a backup. Any replica can serve it.

A ReadIndex barrier ensures that the backup includes every write acknowledged before the request. Once a flush reaches
that index, the data is read chunk by chunk from one LMDB read transaction. An increment needs no flush.

Invariant: range, revision, data and timers come from the same applied index, with no large delete in progress.
Invariant: at most OPEN_MAX transactions are open, since each keeps LMDB from reusing pages. Keyspaces share them.
           The caller must close its backup within a bounded time.
Invariant: a slow reader loses its backup before the pages that it holds use up the disk (`protect_disk`).
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager

from kvstore.backup_format.frames import Attributes, LeaseGrant
from kvstore.base.errors import (
    ERRORS,
    Code,
    DamagedRecord,
    Forbidden,
    NotFound,
    Overloaded,
    ReplicaStopped,
    ShareExceeded,
    StaleRoute,
    Unavailable,
)
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.limits import MIB
from kvstore.base.shards import ShardDescriptor, keyspace_prefix, keyspace_range
from kvstore.server.multiraft.backup.increment_source import IncrementSource
from kvstore.server.multiraft.backup.piece_source import PieceSource
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.direct_reads import reading
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import ReadRequest, ReplyTo
from kvstore.server.resources.pool import Pool
from kvstore.server.state.shard_meta import decode_meta
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.protocol import ShardImage
from kvstore.wire.stream import LINEARIZABLE, Refused, Results

OPEN_MAX = 8  # so one keyspace can have four
BARRIER_MS = 5_000
FLUSH_SECONDS_MAX = 30.0
DELETION_SECONDS_MAX = 20.0  # then the caller gets UNAVAILABLE
GROWTH_ROOM_DIVISOR = 4  # while a backup is open, the state file may grow by this part of the disk's remaining room
GROWTH_BYTES_MIN = 16 * MIB  # or by this much, so that a full disk can still be backed up


class ShardBackup:
    """A point-in-time view of [start, end), in full keys. Must be closed. `PieceSource` describes the methods."""

    def __init__(self, owner: ShardBackups, replica: Replica, source: PieceSource | IncrementSource) -> None:
        self._owner = owner
        self._replica = replica
        self._source = source
        self.descriptor: ShardDescriptor = source.meta.descriptor
        self.revision = source.revision
        self.stamp = source.meta.stamp
        self.taken_ms = owner.environment.clock.wall_ms()
        self.start, self.end = source.start, source.end
        self.image: ShardImage = source.image
        self._aborted = False

    @contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        if self._aborted:
            raise SnapshotLost("the piece was read too slowly for the node's free disk space")
        try:
            yield
        except DamagedRecord as error:
            self._owner.on_damage(self._replica, error, is_full=isinstance(self._source, PieceSource))
            raise

    async def rewind(self, revision: int, pin: bytes | None = None) -> None:
        """Read the history. An increment already has both arguments."""
        try:
            with self._reporting_damage():
                slices = self._owner.environment.long_work.slices(self.descriptor.keyspace)
                if isinstance(self._source, IncrementSource):
                    await slices.run(self._source.load())
                else:
                    await self._source.rewind(revision, slices, pin)
        except DamagedRecord:
            raise ReplicaStopped("this replica's history is damaged") from None
        except SnapshotLost as error:
            raise Unavailable(f"this replica's history cannot be read: {error}") from None
        self.revision, self.end = self._source.revision, self._source.end

    def chunk(self, number: int) -> bytes | None:
        with self._reporting_damage():
            return self._source.chunk(number)

    def attributes(self, keys: Sequence[bytes]) -> Attributes | None:
        with self._reporting_damage():
            return self._source.attributes(keys)

    def leases(self) -> Iterator[list[LeaseGrant]]:
        steps = self._source.leases()
        while True:
            with self._reporting_damage():
                if (step := next(steps, None)) is None:
                    return
            yield step

    def abort(self) -> None:
        """Release the transaction without waiting for the reader, whose next call raises SnapshotLost."""
        if not self._aborted:
            self._aborted = True
            self._source.close()

    def close(self) -> None:
        self.abort()
        self._owner.closed(self)


class ShardBackups:
    """The open shard backups of one node."""

    def __init__(self, multiraft: MultiRaft) -> None:
        self._multiraft = multiraft
        self.environment = multiraft.environment
        self._open = Pool(OPEN_MAX)
        self._opened_at: dict[ShardBackup, int] = {}  # the size of the state file when each reader began

    async def open(self, shard: int, start: bytes, end: bytes) -> ShardBackup:
        """Open the user keys from `start`, which must be in the shard, to `end` (b"" = unbounded) or the shard's end.
        Raises KVError."""
        async with self._opening(shard, is_increment=False) as (replica, barrier):
            return self._watched(ShardBackup(self, replica, await self._flushed(replica, barrier, start, end)))

    async def open_increment(
        self, shard: int, start: bytes, end: bytes, *, since: int, revision: int, pin: bytes
    ) -> ShardBackup:
        """Likewise for the changes between two cuts, of which the earlier has `pin`. The range may end earlier."""
        async with self._opening(shard, is_increment=True) as (replica, _):
            await self._until_readable(replica)
            state, store = replica.state, self.environment.state_store
            if not self._lives(replica) or replica.installing or state is None or state.merging is not None:
                raise Unavailable("the replica was stopped, replaced or frozen for a merge during the backup")
            bounds, remaining_ms = _bounds(state.descriptor, start, end), replica.countdown.reader()
            source = IncrementSource(
                store, state.image(), bounds, remaining_ms, since=since, revision=revision, pin=pin
            )
        backup = ShardBackup(self, replica, source)
        try:
            await backup.rewind(revision)
        except BaseException:
            backup.close()
            raise
        return self._watched(backup)

    def _watched(self, backup: ShardBackup) -> ShardBackup:
        self._opened_at[backup] = self._used_bytes()
        return backup

    def _used_bytes(self) -> int:
        return self.environment.state_store.sizes()["used_bytes"]

    def protect_disk(self, room_bytes: int) -> None:
        """Abort the backups during which the state file has grown too much, given the room until the disk is full."""
        allowed = max(GROWTH_BYTES_MIN, room_bytes // GROWTH_ROOM_DIVISOR)
        for backup, opened_at in self._opened_at.items():
            if self._used_bytes() - opened_at > allowed:
                backup.abort()

    @asynccontextmanager
    async def _opening(self, shard: int, *, is_increment: bool) -> AsyncIterator[tuple[Replica, int]]:
        """Take a slot, which the block keeps unless it fails, and yield the replica and its `_barrier`."""
        replica, keyspace = self._replica(shard)
        # The damage may lie in history, and the other replicas may be damaged too. So a full backup gets one attempt.
        is_spent = is_increment or self._multiraft.repairs.has_failed_backup(replica)
        if replica.has_damage and is_spent and not replica.is_only_voter:
            raise ReplicaStopped("the replica is damaged")
        if not self._open.allows(keyspace):
            self.environment.metrics.keyspace_shed[keyspace] += 1
            raise ShareExceeded("this node is already running as many backups of the keyspace as it can")
        self._open.add(keyspace, 1)
        try:
            barrier = await self._barrier(replica)
            with reading(replica):
                yield replica, barrier
        except BaseException:
            self._open.add(keyspace, -1)
            raise

    def closed(self, backup: ShardBackup) -> None:
        self._opened_at.pop(backup, None)
        self._open.add(backup.descriptor.keyspace, -1)

    def on_damage(self, replica: Replica, error: DamagedRecord, *, is_full: bool) -> None:
        if self._lives(replica):
            replica.report_damage(error)
            if is_full:
                self._multiraft.repairs.on_backup_failed(replica)

    def _replica(self, shard: int) -> tuple[Replica, int]:
        """The local replica and its keyspace."""
        replica = self._multiraft.core.replicas.get(shard)
        if replica is None or replica.state is None:
            raise NotFound(f"this node has no replica of shard {shard}")
        if replica.state.descriptor.keyspace == SYSTEM_KEYSPACE:
            raise Forbidden("the system keyspace is reserved and cannot be backed up")
        return replica, replica.state.descriptor.keyspace

    def _lives(self, replica: Replica) -> bool:
        return self._multiraft.core.replicas.get(replica.group) is replica and not replica.failed

    async def _barrier(self, replica: Replica) -> int:
        """Wait until everything committed before this call is applied, and return the applied index."""
        state = replica.state
        if not self._lives(replica) or state is None:
            raise ReplicaStopped("the replica is stopped or still catching up")

        version = state.descriptor.version

        def stage(reply: ReplyTo) -> ReadRequest:
            request = ReadRequest(
                frame_id=0,
                reply=reply,
                deadline_ms=replica.deadline(BARRIER_MS),
                version=version,
                max_staleness_ms=LINEARIZABLE,
                operations=(),
            )
            if not replica.reads.add(request):
                raise Overloaded("too many reads are queued for this shard")
            return request

        answer = await self._multiraft.answer_of(replica, stage)
        if isinstance(answer, Refused):
            if answer.code == Code.NOT_LEADER:  # a follower can serve a backup, but needs a known leader
                raise Unavailable(f"the replica could not get a read index from the leader: {answer.message}")
            raise ERRORS[Code(answer.code)](answer.message, detail=answer.routes)
        assert isinstance(answer, Results)
        return 0 if replica.state is None else replica.state.applied_index

    async def _until_readable(self, replica: Replica) -> None:
        """Wait for the end of a large delete, and of a defragmentation, which would close the backup."""
        store = self.environment.state_store

        def is_readable() -> bool:
            return not self._lives(replica) or not (store.is_rewriting or _is_deleting(replica))

        try:
            async with asyncio.timeout(DELETION_SECONDS_MAX):
                await self._multiraft.until(is_readable)
        except TimeoutError:
            if store.is_rewriting:
                raise Unavailable("this node is defragmenting its state file") from None
            raise Unavailable("a large delete is in progress in the shard") from None

    async def _flushed(self, replica: Replica, barrier: int, start: bytes, end: bytes) -> PieceSource:
        opened: list[PieceSource] = []

        def reached() -> bool:
            if not self._lives(replica) or replica.installing:
                raise Unavailable("the replica was stopped, removed or replaced during the backup")
            one = self._open_at(replica, barrier, start, end)
            if one is None:
                self._multiraft.environment.flush_wanted |= not _is_deleting(replica)
                return False
            opened.append(one)
            return True

        await self._until_readable(replica)
        try:
            async with asyncio.timeout(FLUSH_SECONDS_MAX):
                await self._multiraft.until(reached)
        except TimeoutError:
            raise Unavailable(f"the shard was not flushed within {FLUSH_SECONDS_MAX:g} s; check disk latency") from None
        return opened[0]

    def _open_at(self, replica: Replica, barrier: int, start: bytes, end: bytes) -> PieceSource | None:
        """Return None if `barrier` or a large delete is partly flushed, or a flush is completing. Raises StaleRoute."""
        store = self._multiraft.environment.state_store
        image = store.shards().get(replica.group)
        if image is None or image.applied_index < barrier:
            return None
        meta = decode_meta(image.meta)
        if meta.deletion is not None:
            return None
        reader = store.open_snapshot(replica.group, *_bounds(meta.descriptor, start, end), sessions=False)
        return None if reader is None else PieceSource(reader, meta, replica.countdown.reader())


def _is_deleting(replica: Replica) -> bool:
    return replica.state is not None and replica.state.deletion is not None


def _bounds(descriptor: ShardDescriptor, start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """The full keys of a range of user keys, up to the shard's end. Raises StaleRoute."""
    low = keyspace_prefix(descriptor.keyspace) + start
    high = keyspace_prefix(descriptor.keyspace) + end if end else keyspace_range(descriptor.keyspace)[1]
    if not descriptor.covers(low) or low >= high:
        raise StaleRoute("the range does not belong to this shard; it may have been split or merged")
    return low, min(high, descriptor.end)
