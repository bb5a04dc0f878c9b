"""Maintenance/Snapshot: a backup of the keyspace's only shard, which a child process turns into an etcd database.

The backup comes from one read transaction of any replica, so writes, compactions and elections do not change it.

Invariant: the hash that completes a file is sent only after the whole database, and while the caller has access.
Invariant: the replica is read to the end before the first response, so a slow client never holds its transaction,
           and a replica that fails on the way can be replaced by another.
Invariant: the child, and with it the temporary file, ends with the call, or else when the node's socket closes.
"""

import asyncio
import logging
import os
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path

import aiohttp

from kvstore import __version__
from kvstore.backup_format.etcd_snapshot import from_backup
from kvstore.backup_format.etcd_snapshot.pages import HASH_BYTES
from kvstore.backup_format.frames import BackupDamaged, FrameReader, Kind, decode_header
from kvstore.base.errors import DamagedRecord, Forbidden, KVError, NotFound, ReplicaStopped, Retry, Unavailable
from kvstore.base.limits import KIB
from kvstore.base.shards import Route
from kvstore.operations import ChangePage, ReadChanges
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.ranges import RETRY_SECONDS, WAIT_SECONDS_MAX
from kvstore.server.api.etcd.rpc import Call, Method, RpcError, Status, Stream
from kvstore.server.api.rest.backup import TOO_SLOW, BackupRelay, Pieces, Wanted, progress_deadline
from kvstore.server.metrics import Metrics
from kvstore.server.resources.pool import Pool
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.availability import Availability
from kvstore.server.service.protocol import Backups
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.disk_watch import free_bytes_wanted
from kvstore.storage.errors import SnapshotLost
from kvstore.system.child_process import environment

logger = logging.getLogger(__name__)

PATH = "/etcdserverpb.Maintenance/Snapshot"
RUNNING_MAX = 4  # so one keyspace can have two
BLOB_BYTES = 128 * KIB
DELETES_PER_FRAME = 1_024  # so that the longest keys fit
SOCKET_BYTES = 1_024 * KIB
SOURCES_MAX = 4  # backups that one call begins; a replica that meets damage stops, so the next one is another's
OPEN_SECONDS_MAX = 10.0  # several elections
REOPEN_SECONDS = 0.2

_NO_SPACE = errors.EtcdError(
    Status.RESOURCE_EXHAUSTED, "kvstore: this node has too little disk space to sort the snapshot; use another node"
)


def _failed(reason: object) -> RpcError:
    return RpcError(Status.UNAVAILABLE, f"kvstore: the snapshot failed: {reason}")


class _SourceFailed(Exception):
    """The backup ended early. Nothing has been sent to the caller yet."""


class Snapshots:
    """One per node."""

    def __init__(
        self,
        *,
        backups: Backups,
        pieces: Pieces,
        relay: BackupRelay,
        availability: Availability,
        authenticator: Authenticator,
        metrics: Metrics,
        folder: Path,
        disk_space: Callable[[], DiskSpace],
    ) -> None:
        """`folder` is for temporary files."""
        self._backups = backups
        self._pieces = pieces
        self._relay = relay
        self._availability = availability
        self._authenticator = authenticator
        self._metrics = metrics
        self._folder = folder
        self._disk_space = disk_space
        self._running = Pool(RUNNING_MAX)

    def methods(self) -> list[Method]:
        return [Method(PATH, ("maintenance/snapshot",), pb.SnapshotRequest, streaming=self._snapshot)]

    async def _snapshot(self, call: Call, stream: Stream) -> None:
        await stream.receive()  # it has no fields, and the gateway allows an empty body
        if (route := self._availability.route(self._availability.keyspaces.numbers().get(call.keyspace, 0))) is None:
            raise errors.NO_LEADER()
        self._authorize(call, route)
        if (slot := self._running.take(route.keyspace)) is None:
            raise errors.shed(call)
        outcome = Status.CANCELLED
        try:
            await self._run(call, route, stream)
            outcome = Status.OK
        except (KVError, RpcError) as error:
            outcome = errors.rpc_error(error).status
            raise
        finally:
            slot.release()
            audit, fields = self._authenticator.audit, {"action": PATH, "keyspace": call.keyspace}
            if self._authenticator.enabled or audit.path is not None:
                caller = call.caller
                audit.record("backup", principal=caller.name, address=caller.address, outcome=outcome.name, **fields)

    def _authorize(self, call: Call, route: Route) -> None:
        try:
            if not call.service.may_back_up(route.id):
                raise Forbidden("a snapshot requires read access to the whole keyspace")
        except KVError as error:
            self._authenticator.denied(call.caller, PATH, error)
            raise
        call.service.require_restored(call.keyspace)

    async def _run(self, call: Call, route: Route, stream: Stream) -> None:
        for _ in range(SOURCES_MAX):
            try:
                return await self._convert(call, route, stream)
            except _SourceFailed as error:
                logger.warning("group %d: the source of an etcd snapshot failed: %s", route.id, error)
        raise _failed("no replica could be read to its end; see the node's log")

    async def _convert(self, call: Call, route: Route, stream: Stream) -> None:
        """Raises _SourceFailed only before the first response."""
        try:
            keep_free = free_bytes_wanted(self._disk_space().floor_bytes)
            async with _converter(self._folder, keep_free) as (reader, writer), progress_deadline() as moved:
                revision = await self._feed(call, route, writer, moved)
                (remaining,) = from_backup.SIZE.unpack(await reader.readexactly(from_backup.SIZE.size))
                header, slices = call.header(revision), call.slices()
                while True:
                    last = not remaining  # as in etcd, the hash has its own message, and is not counted
                    blob = await reader.readexactly(HASH_BYTES if last else min(remaining, BLOB_BYTES))
                    remaining -= 0 if last else len(blob)
                    await stream.drain()
                    await slices.next()
                    self._authorize(call, route)
                    stream.send(pb.SnapshotResponse(header=header, remaining_bytes=remaining, blob=blob))
                    self._metrics.etcd_snapshot_bytes += len(blob)
                    moved(len(blob))
                    if last:
                        return
        except TimeoutError:
            raise _failed(TOO_SLOW) from None
        except (BackupDamaged, OSError) as error:
            logger.warning("group %d: etcd snapshot aborted: %s", route.id, error)
            raise _failed("see the node's log") from None

    async def _feed(self, call: Call, route: Route, writer: asyncio.StreamWriter, moved: Callable[[int], None]) -> int:
        """Send the converter its input, and return the revision."""
        head, revision = FrameReader(), 0
        async with aclosing(self._backup(call, route)) as backup:
            async for data in backup:
                if not revision and (frame := next(head.feed(data), None)):
                    revision = decode_header(frame.body).revision
                writer.write(data)
                await writer.drain()
                moved(len(data))
        async with aclosing(_deletes(call, revision)) as parts:
            async for keys in parts:
                writer.write(from_backup.encode_deletes(keys))
                await writer.drain()
        writer.write_eof()
        return revision

    async def _backup(self, call: Call, route: Route) -> AsyncGenerator[bytes]:
        """The bytes of a whole piece. Raises _SourceFailed.

        It waits out an election, which follows when the leader was the replica that failed.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + OPEN_SECONDS_MAX
        async with AsyncExitStack() as stack:
            while True:
                try:
                    piece = await self._open(call, route, stack)
                    break
                except Unavailable:
                    if loop.time() >= deadline:
                        raise
                await asyncio.sleep(REOPEN_SECONDS)
            try:
                async for data in await stack.enter_async_context(aclosing(piece)):
                    yield data
            except (BackupDamaged, DamagedRecord, SnapshotLost, aiohttp.ClientError, OSError) as error:
                raise _SourceFailed(str(error) or "the replica's node stopped sending") from None

    async def _open(self, call: Call, route: Route, stack: AsyncExitStack) -> AsyncGenerator[bytes]:
        """This node's replica, or else another's. `stack` closes it."""
        try:
            source = await self._backups.open(route.id, b"", b"")
        except NotFound, ReplicaStopped:
            relayed = self._relay.open(route, Wanted(), self._authenticator, call.caller.name)
            return _whole_piece(await stack.enter_async_context(relayed), call)
        stack.callback(source.close)
        return self._pieces.frames(source)


async def _whole_piece(response: aiohttp.ClientResponse, call: Call) -> AsyncGenerator[bytes]:
    """Raises BackupDamaged if the other node aborts the piece, or its stream ends early."""
    reader, slices, ended = FrameReader(), call.slices(), False
    async for data in response.content.iter_any():
        for frame in reader.feed(data):
            if frame.kind is Kind.FAILED:
                raise BackupDamaged(f"the node aborted the stream: {frame.body.decode('utf-8', 'replace')}")
            ended = frame.kind is Kind.END
        yield data
        await slices.next()
    if not ended:
        raise BackupDamaged("the stream has no end frame")


async def _deletes(call: Call, revision: int) -> AsyncGenerator[list[bytes]]:
    """The keys that the revision deleted, as far as the keyspace still serves its history."""
    start, slices = b"", call.slices()
    while revision > 1 and (page := await _changes(call, start, revision - 1)) and page.deltas:
        delta = page.deltas[0]  # all of the revision, or the next part of a divided one
        keys = [change.key for change in delta.changes if change.revision == revision and change.record is None]
        for first in range(0, len(keys), DELETES_PER_FRAME):
            yield keys[first : first + DELETES_PER_FRAME]
        if not (start := delta.end):
            return
        await slices.next()


async def _changes(call: Call, start: bytes, after: int) -> ChangePage | None:
    """It waits out elections and overload, because an error would waste the backup."""
    loop, read = asyncio.get_running_loop(), ReadChanges(0, start, [(start, after)], b"")
    deadline = loop.time() + WAIT_SECONDS_MAX
    while True:
        try:
            (result,), _, _ = await call.service.query(call.keyspace, [read], timeout_ms=call.timeout_ms)
            return result if isinstance(result, ChangePage) else None
        except KVError as error:
            if error.info.retry == Retry.NEVER:
                return None
            if loop.time() >= deadline:
                raise
        await asyncio.sleep(RETRY_SECONDS)


@asynccontextmanager
async def _converter(folder: Path, keep_free: int) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Run `from_backup`. Raises RpcError if it ends early, and OSError if it cannot start."""
    arguments = __version__, str(folder), str(keep_free)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        for end in (ours, theirs):
            with suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BYTES)
        # Unlike the event loop's own subprocesses, this does not copy the node's page tables.
        child = subprocess.Popen(  # noqa: ASYNC220
            [sys.executable, "-P", "-m", from_backup.__name__, *arguments],
            stdin=theirs.fileno(),
            stdout=theirs.fileno(),
            env=environment(os.environ) | {"PYTHONPATH": os.pathsep.join(sys.path)},
            process_group=0,  # a terminal's signals are for the node
        )
        try:
            theirs.close()
            reader, writer = await asyncio.open_unix_connection(sock=ours.dup(), limit=BLOB_BYTES)
            try:
                yield reader, writer
            except ConnectionError, asyncio.IncompleteReadError:
                if (status := await asyncio.to_thread(child.wait)) == from_backup.EXIT_NO_SPACE:
                    raise _NO_SPACE() from None
                raise OSError(f"the converter ended with status {status}") from None
            finally:
                writer.transport.abort()
        finally:
            child.kill()
            await asyncio.shield(asyncio.to_thread(child.wait))
