"""GET /v1/shards/{id}/backup streams a shard snapshot, from this node or through it.

A caller that asks for forwarding is served by another replica if this node has none, or if its own has stopped.

The format is defined in backup_format/frames. A truncated stream has no end frame. If the node aborts, a final frame
gives the reason.

Invariant: the event loop is held for one chunk at a time, in turn by keyspace, and
           a node's backups share BYTES_PER_SECOND_MAX.
Invariant: a stream ends unless it makes progress, because it stops LMDB from reusing freed pages.
"""

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote, quote_from_bytes

import aiohttp
from aiohttp import web

from kvstore.backup_format.frames import (
    FORMAT,
    INCREMENT_FORMAT,
    Kind,
    PieceEnd,
    PieceHeader,
    encode_attributes,
    encode_end,
    encode_frame,
    encode_header,
    encode_leases,
)
from kvstore.base.errors import (
    Compacted,
    DamagedRecord,
    Invalid,
    NotFound,
    OnlyCopyDamaged,
    ReplicaStopped,
    ShareExceeded,
    TooLarge,
    Unavailable,
)
from kvstore.base.limits import (
    COST_BYTES,
    LONG_KEY_BYTES_MAX,
    MIB,
    SNAPSHOT_CHUNK_BYTES,
    SNAPSHOT_SECONDS_MAX,
)
from kvstore.base.rate_limit import TokenBucket
from kvstore.base.shards import Route
from kvstore.operations.snapshots import PIN_ID_BYTES
from kvstore.operations.traits import SCANNED_PER_COST
from kvstore.server.api.http.identity import AUTHENTICATOR, PRINCIPAL_HEADER, caller_of
from kvstore.server.api.rest.admin import shard_of
from kvstore.server.api.rest.arguments import INT64_MAX, integer_in, query_of
from kvstore.server.api.rest.openapi_schemas import BACKUP
from kvstore.server.metrics import Metrics
from kvstore.server.resources.pool import Pool
from kvstore.server.router.forward import CONNECT_SECONDS, SIGNATURE_HEADER
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.protocol import Backups, BackupSource, DataService
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.state.chunks import decode_chunk

logger = logging.getLogger(__name__)

BYTES_PER_SECOND_MAX = 64 * MIB
FORWARD_HEADER = "Kvstore-Forward"
STREAMS_MAX = 8  # so one keyspace can have four
READ_SECONDS = 40.0  # a replica may wait for a flush before it answers
PROGRESS_BYTES = 16 * MIB  # 28 kB/s: the parallel streams of one backup may share a slow link
TOO_SLOW = f"timed out: less than {PROGRESS_BYTES // MIB} MiB were sent in {SNAPSHOT_SECONDS_MAX} s"


_PIN = re.compile(rb"[0-9a-f]{%d}" % (2 * PIN_ID_BYTES))


class Wanted(NamedTuple):
    """The query of a request."""

    start: bytes = b""
    end: bytes = b""
    revision: int | None = None
    since: int | None = None
    pin: bytes | None = None

    @classmethod
    def parse(cls, query: Mapping[str, bytes]) -> Wanted:
        """Raises Invalid or TooLarge."""
        start, end, pin = query.get("start", b""), query.get("end", b""), query.get("pin")
        revision, since = (
            integer_in(query, name, 0, low=0, high=INT64_MAX) if name in query else None
            for name in ("revision", "since")
        )
        if len(start) > LONG_KEY_BYTES_MAX or len(end) > LONG_KEY_BYTES_MAX:
            raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
        if end and start >= end:
            raise Invalid("the range start must be less than its end")
        if pin is not None and (revision is None or not _PIN.fullmatch(pin)):
            raise Invalid(f"pin requires revision, and must be {2 * PIN_ID_BYTES} lowercase hexadecimal digits")
        if since is not None and (pin is None or revision is None or revision < since):
            raise Invalid("since requires the pin of its cut, and a revision that is at least as high")
        return cls(start, end, revision, since, None if pin is None else bytes.fromhex(pin.decode()))

    def path(self, shard: int) -> str:
        query = f"start={quote_from_bytes(self.start, '')}&end={quote_from_bytes(self.end, '')}"
        optional = {"revision": self.revision, "since": self.since, "pin": self.pin.hex() if self.pin else None}
        query += "".join([f"&{name}={value}" for name, value in optional.items() if value is not None])
        return f"/v1/shards/{shard}/backup?{query}"


class Pieces:
    """Encodes an open backup as the frames of a piece."""

    def __init__(self, service: DataService, *, metrics: Metrics, node_name: str, cluster_id: str) -> None:
        self._service = service
        self._metrics = metrics
        self._node_name = node_name
        self._cluster_id = cluster_id

    async def frames(self, source: BackupSource, since: int | None = None) -> AsyncGenerator[bytes]:
        """Raises DamagedRecord or SnapshotLost."""
        header = self._header(source, since)
        yield encode_header(header)
        slices = self._service.slices(header.keyspace_name)
        for leases in source.leases():
            if leases:
                yield encode_leases(leases)
            await slices.next()
        blocks = records = size = 0
        while (chunk := source.chunk(blocks)) is not None:
            await slices.next()
            blocks += 1
            flat = decode_chunk(chunk).flat
            records += len(flat) // 2
            size += sum(map(len, flat))
            cost = 1 + len(flat) // 2 // SCANNED_PER_COST + len(chunk) // COST_BYTES
            self._metrics.keyspace_cost[header.keyspace] += cost
            if (attributes := source.attributes(flat[::2])) is not None:
                yield encode_attributes(attributes)
            await slices.next()
            yield encode_frame(Kind.BLOCK, chunk)
            await slices.next()
        yield encode_end(PieceEnd(blocks, records, size))

    def _header(self, source: BackupSource, since: int | None) -> PieceHeader:
        descriptor = source.descriptor
        names = {number: name for name, number in self._service.routes()[1].items()}
        return PieceHeader(
            format=FORMAT if since is None else INCREMENT_FORMAT,
            since=since,
            cluster=self._cluster_id,
            node=self._node_name,
            keyspace=descriptor.keyspace,
            keyspace_name=names.get(descriptor.keyspace, str(descriptor.keyspace)),
            start=source.start,
            end=source.end,
            shard=descriptor.id,
            version=descriptor.version,
            revision=source.revision,
            index=source.image.applied_index,
            term=source.image.applied_term,
            stamp=source.stamp,
            taken_ms=source.taken_ms,
        )


class BackupEndpoint:
    def __init__(
        self,
        service: DataService,
        backups: Backups,
        *,
        metrics: Metrics,
        node_name: str,
        cluster_id: str,
        dialer: PeerDialer = PLAINTEXT,
    ) -> None:
        self._service = service
        self._backups = backups
        self._pieces = Pieces(service, metrics=metrics, node_name=node_name, cluster_id=cluster_id)
        self._stopping = False
        self._relay = BackupRelay(dialer=dialer)
        self._bucket = TokenBucket(rate=BYTES_PER_SECOND_MAX, burst=SNAPSHOT_CHUNK_BYTES)

    async def backup(self, request: web.Request) -> web.StreamResponse:
        shard = shard_of(request)
        wanted = Wanted.parse(query_of(request, frozenset(Wanted._fields)))
        try:
            source = await self._open(shard, wanted)
        except OnlyCopyDamaged:  # there is no other replica to relay from
            raise
        except NotFound, ReplicaStopped:
            routes = self._service.routes()[2] if request.headers.get(FORWARD_HEADER) == "true" else []
            if (route := next((one for one in routes if one.id == shard and one.replicas), None)) is None:
                raise
            authenticator = request.app.get(AUTHENTICATOR)
            async with self._relay.open(route, wanted, authenticator, caller_of(request).name) as relayed:
                return await _copy(relayed, request)
        try:
            response = web.StreamResponse(headers={"Content-Type": BACKUP})
            await response.prepare(request)
            try:
                async with progress_deadline() as sent:
                    await self._stream(source, wanted.since, response, sent)
            except (DamagedRecord, SnapshotLost, TimeoutError) as error:
                reason = str(error) or TOO_SLOW
                logger.warning("group %d: backup aborted: %s", shard, reason)
                await response.write(encode_frame(Kind.FAILED, reason.encode()))
            await response.write_eof()
        finally:
            source.close()
        return response

    async def _open(self, shard: int, wanted: Wanted) -> BackupSource:
        """The local replica at the wanted revision. Raises KVError."""
        start, end, revision, since, pin = wanted
        if since is not None:
            assert revision is not None
            assert pin is not None
            return await self._backups.open_increment(shard, start, end, since=since, revision=revision, pin=pin)
        source = await self._backups.open(shard, start, end)
        try:
            if revision is not None:
                await source.rewind(revision, pin)
        except BaseException:
            source.close()
            raise
        return source

    async def _stream(
        self, source: BackupSource, since: int | None, response: web.StreamResponse, sent: Callable[[int], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        async with aclosing(self._pieces.frames(source, since)) as frames:
            async for frame in frames:
                if self._stopping and frame[0] == Kind.BLOCK:
                    raise SnapshotLost("the node is stopping")
                await response.write(frame)
                sent(len(frame))
                if delay := self._bucket.reserve(len(frame), now=loop.time()):
                    await asyncio.sleep(delay)

    async def close(self, _: web.Application) -> None:
        """At shutdown, abort each stream with an error frame at its next block."""
        self._stopping = True
        await self._relay.close()


@asynccontextmanager
async def progress_deadline() -> AsyncIterator[Callable[[int], None]]:
    """Yield a function that counts sent bytes. Raises TimeoutError if PROGRESS_BYTES take SNAPSHOT_SECONDS_MAX."""
    pending = 0

    def sent(size: int) -> None:
        nonlocal pending
        pending += size
        if pending >= PROGRESS_BYTES:
            pending = 0
            timeout.reschedule(asyncio.get_running_loop().time() + SNAPSHOT_SECONDS_MAX)

    async with asyncio.timeout(SNAPSHOT_SECONDS_MAX) as timeout:
        yield sent


class BackupRelay:
    """Streams a shard's backup from another node, for callers that can reach only this one.

    Invariant: only addresses from this node's own routes are contacted, and the request that is passed on does not ask
               for forwarding, so it takes one hop.
    Invariant: bytes are copied unchanged. A stream that breaks has no end frame, which the caller detects.
    """

    def __init__(self, *, dialer: PeerDialer = PLAINTEXT) -> None:
        self._dialer = dialer
        self._sessions: set[aiohttp.ClientSession] = set()
        self._shares = Pool(STREAMS_MAX)
        self._turn = 0

    @asynccontextmanager
    async def open(
        self, route: Route, wanted: Wanted, authenticator: Authenticator | None, caller: str
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """The response of the first replica that serves it. Raises Compacted, Overloaded or Unavailable."""
        shard, keyspace, path = route.id, route.keyspace, wanted.path(route.id)
        addresses = [address for _, address, _ in route.replicas]
        if not self._shares.allows(keyspace):
            raise ShareExceeded("this node is already forwarding as many backups of the keyspace as it can")
        self._turn += 1  # a retry starts at another replica
        first = self._turn % max(1, len(addresses))
        problems = []
        timeout = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS, sock_read=READ_SECONDS)
        async with aiohttp.ClientSession(connector=self._dialer.connector(), timeout=timeout) as session:
            self._sessions.add(session)
            self._shares.add(keyspace, 1)
            try:
                for address in (*addresses[first:], *addresses[:first]):
                    if session.closed:
                        raise Unavailable("the node is stopping")
                    session.headers.update(_caller_headers(authenticator, caller, path))
                    try:
                        source = await session.get(
                            self._dialer.url(address, path), ssl=self._dialer.ssl, allow_redirects=False
                        )
                    except (aiohttp.ClientError, OSError) as error:
                        problems.append(f"{address}: {error}")
                        continue
                    async with source:
                        if source.status == 200:
                            yield source
                            return
                        if source.status == HTTPStatus.GONE:
                            raise Compacted("the snapshot is no longer pinned")
                        problems.append(f"{address}: HTTP {source.status}")
            finally:
                self._sessions.discard(session)
                self._shares.add(keyspace, -1)
        raise Unavailable(f"no replica served shard {shard}: {'; '.join(problems)}")

    async def close(self) -> None:
        for session in list(self._sessions):
            await session.close()


def _caller_headers(authenticator: Authenticator | None, name: str, path: str) -> dict[str, str]:
    """Name the caller under this node's signature. Its own credentials are never passed on."""
    if authenticator is None:
        return {}
    signature = authenticator.peer_signature(path.partition("?")[0], name)
    return {SIGNATURE_HEADER: signature, PRINCIPAL_HEADER: quote(name)}


async def _copy(source: aiohttp.ClientResponse, request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": BACKUP})
    await response.prepare(request)
    with suppress(aiohttp.ClientError, OSError):
        async with progress_deadline() as sent:
            async for data in source.content.iter_any():
                await response.write(data)
                sent(len(data))
    return response
