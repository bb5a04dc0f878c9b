"""GET /v1/shards/{id}/backup streams a shard snapshot. POST /v1/restore/{keyspace} writes records back.

The format is defined in backup/frames. A truncated stream has no end frame. If the node aborts, a final frame gives the
reason.

Invariant: the event loop is held for one chunk at a time, in turn by keyspace, and
           a node's backups share BYTES_PER_SECOND_MAX.
Invariant: a stream ends unless it makes progress, because it stops LMDB from reusing freed pages.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Annotated

import msgspec
from aiohttp import web

from kvstore.api.http.body import BodyReader, decode_body
from kvstore.api.http.encoding import bytes_field, document
from kvstore.api.http.identity import caller_of
from kvstore.api.rest.admin import shard_of
from kvstore.api.rest.arguments import INT64_MAX, decode_name, integer_in, query_of, segment_of, timeout_of
from kvstore.api.rest.backup_deadline import TOO_SLOW, progress_deadline
from kvstore.api.rest.backup_leases import plan_leases, restore_leases
from kvstore.api.rest.backup_relay import FORWARD_HEADER, BackupRelay
from kvstore.api.rest.call import single
from kvstore.api.rest.openapi_schemas import BACKUP
from kvstore.backup.frames import (
    Kind,
    LeaseGrant,
    PieceEnd,
    PieceHeader,
    encode_attributes,
    encode_end,
    encode_frame,
    encode_header,
    encode_leases,
)
from kvstore.base.errors import DamagedRecord, Invalid, NotFound, TooLarge
from kvstore.base.limits import (
    COST_BYTES,
    LONG_KEY_BYTES_MAX,
    MIB,
    RESTORE_RECORDS_MAX,
    SNAPSHOT_CHUNK_BYTES,
    Limits,
)
from kvstore.base.long_work import Steps
from kvstore.base.metrics import Metrics
from kvstore.base.rate_limit import TokenBucket
from kvstore.operations import Item, Mutation, Restore, Restored, TimedRestore, check_restore
from kvstore.operations.imports import Import, ImportStep
from kvstore.operations.traits import SCANNED_PER_COST
from kvstore.service.protocol import Backups, BackupSource, DataService
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.state.chunks import decode_chunk
from kvstore.transport.peer_dialer import PLAINTEXT, PeerDialer

logger = logging.getLogger(__name__)

BYTES_PER_SECOND_MAX = 64 * MIB

_Bounded = msgspec.Meta(max_length=2 * RESTORE_RECORDS_MAX)  # ends decoding early; check_restore has the exact limit


class RestoreBody(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The fields of a Restore operation without `seq`, in MessagePack."""

    key: bytes
    revision: int
    records: Annotated[list[Item], _Bounded]
    ttls_ms: Annotated[list[int], _Bounded] | None = None  # one per record; 0 = no TTL
    leases: Annotated[list[int], _Bounded] | None = None  # one per record; 0 = none
    grants: Annotated[list[LeaseGrant], msgspec.Meta(max_length=RESTORE_RECORDS_MAX)] = []
    step: ImportStep | None = None  # of an import from etcd


_bodies = msgspec.msgpack.Decoder(RestoreBody)


class BackupEndpoint:
    def __init__(
        self,
        service: DataService,
        backups: Backups,
        *,
        limits: Limits,
        metrics: Metrics,
        bodies: BodyReader,
        node_name: str,
        cluster_id: str,
        dialer: PeerDialer = PLAINTEXT,
    ) -> None:
        self._service = service
        self._backups = backups
        self._limits = limits
        self._metrics = metrics
        self._bodies = bodies
        self._node_name = node_name
        self._cluster_id = cluster_id
        self._stopping = False
        self._relay = BackupRelay(dialer=dialer)
        self._bucket = TokenBucket(rate=BYTES_PER_SECOND_MAX, burst=SNAPSHOT_CHUNK_BYTES)

    async def backup(self, request: web.Request) -> web.StreamResponse:
        shard = shard_of(request)
        query = query_of(request, frozenset({"start", "end", "revision"}))
        revision = integer_in(query, "revision", 0, low=0, high=INT64_MAX) if "revision" in query else None
        start, end = query.get("start", b""), query.get("end", b"")
        if len(start) > LONG_KEY_BYTES_MAX or len(end) > LONG_KEY_BYTES_MAX:
            raise TooLarge(f"a range bound exceeds {LONG_KEY_BYTES_MAX} bytes")
        if end and start >= end:
            raise Invalid("the range start must be less than its end")
        try:
            source = await self._backups.open(shard, start, end)
        except NotFound:
            routes = self._service.routes()[2] if request.headers.get(FORWARD_HEADER) == "true" else []
            addresses = [address for route in routes if route.id == shard for _, address, _ in route.replicas]
            if not addresses:
                raise
            keyspace = next(route.keyspace for route in routes if route.id == shard)
            return await self._relay.relay(request, addresses, shard, start, end, revision, keyspace=keyspace)
        try:
            if revision is not None:
                await source.rewind(revision)
            response = web.StreamResponse(headers={"Content-Type": BACKUP})
            await response.prepare(request)
            try:
                async with progress_deadline() as sent:
                    await self._stream(source, response, sent)
            except (DamagedRecord, SnapshotLost, TimeoutError) as error:
                reason = str(error) or TOO_SLOW
                logger.warning("group %d: backup aborted: %s", shard, reason)
                await response.write(encode_frame(Kind.FAILED, reason.encode()))
            await response.write_eof()
        finally:
            source.close()
        return response

    async def _stream(self, source: BackupSource, response: web.StreamResponse, sent: Callable[[int], None]) -> None:
        header = self._header(source)
        await response.write(encode_header(header))
        slices = self._service.slices(header.keyspace_name)
        loop = asyncio.get_running_loop()
        for leases in source.leases():
            if leases:
                await response.write(encode_leases(leases))
            await slices.next()
        blocks = records = size = 0
        while (chunk := source.chunk(blocks)) is not None:
            if self._stopping:
                raise SnapshotLost("the node is stopping")
            blocks += 1
            flat = decode_chunk(chunk).flat
            records += len(flat) // 2
            size += sum(map(len, flat))
            cost = 1 + len(flat) // 2 // SCANNED_PER_COST + len(chunk) // COST_BYTES
            self._metrics.keyspace_cost[header.keyspace] += cost
            if (attributes := source.attributes(flat[::2])) is not None:
                await response.write(encode_attributes(attributes))
            await response.write(encode_frame(Kind.BLOCK, chunk))
            sent(len(chunk))
            if delay := self._bucket.reserve(len(chunk), now=loop.time()):
                await asyncio.sleep(delay)
            await slices.next()
        await response.write(encode_end(PieceEnd(blocks, records, size)))

    def _header(self, source: BackupSource) -> PieceHeader:
        descriptor = source.descriptor
        names = {number: name for name, number in self._service.routes()[1].items()}
        return PieceHeader(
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
            taken_ms=time.time_ns() // 1_000_000,
        )

    async def close(self, _: web.Application) -> None:
        """At shutdown, abort each stream with an error frame at its next block."""
        self._stopping = True
        await self._relay.close()

    async def restore(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        timeout_ms = timeout_of(request, query_of(request, frozenset({"timeout_ms"})), self._limits)
        body = await self._bodies.read(request, self._limits.request_bytes_max, "restore")
        steps = _decode_restore(body, self._limits.for_keyspace(etcd=self._service.is_etcd(keyspace)))
        operation, lease_steps = await self._bodies.parse(request, len(body), steps, self._service.slices(keyspace))
        service = self._service.acting_for(caller_of(request))
        result = single(await service.execute(keyspace, [operation], timeout_ms=timeout_ms))
        assert type(result) is Restored, f"a restore was answered by {type(result).__name__}"
        await restore_leases(service, keyspace, lease_steps, timeout_ms)
        return document(request, {"revision": result.revision, **bytes_field("end", result.end)})


def _decode_restore(body: bytes, limits: Limits) -> Steps[tuple[Restore, list[Mutation]]]:
    """The restore, and the mutations that then restore its leases. Raises Invalid or TooLarge."""
    given = decode_body(_bodies.decode, body, "restore")
    yield None
    operation = Restore(0, given.key, given.revision, given.records)
    if given.ttls_ms is not None:
        operation = TimedRestore(0, given.key, given.revision, given.records, given.ttls_ms)
    if given.step is not None:
        if given.ttls_ms or given.leases or given.grants:
            raise Invalid("an import step carries its own leases, and takes no TTLs")
        operation = Import(0, given.key, given.revision, given.records, given.step)
    check_restore(operation, limits)
    yield None
    return operation, plan_leases(given.records, given.leases, given.grants)
