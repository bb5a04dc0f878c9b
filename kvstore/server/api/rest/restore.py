"""POST /v1/restore/{keyspace} writes a backup's records back, restores leases and attaches keys to them.

PUT closes the keyspace to clients and DELETE opens it, so that part of a backup is never taken for all of it.

Invariant: a key is attached only while it has its restored revision, so a repeated request changes nothing.
Invariant: an etcd keyspace takes back any value that one can hold, because its limit may have been lowered since.
"""

import asyncio
from collections.abc import Sequence
from typing import Annotated

import msgspec
from aiohttp import web

from kvstore.backup_format.frames import (
    LeaseGrant,
)
from kvstore.base import documents
from kvstore.base.errors import (
    Invalid,
    LeaseNotFound,
    RateLimited,
    Timeout,
)
from kvstore.base.limits import (
    ETCD_REQUEST_BYTES_MAX,
    RESTORE_RECORDS_MAX,
    Limits,
)
from kvstore.operations import Compare, Item, LeasedPut, Mutation, Restore, Restored, TimedRestore, Txn, check_restore
from kvstore.operations.imports import Import, ImportStep, RemainingTtls, TimedImport
from kvstore.operations.leases import GrantLease, check_lease_id
from kvstore.server.api.http.body import BodyReader, decode_body
from kvstore.server.api.http.encoding import bytes_field, document
from kvstore.server.api.http.identity import caller_of
from kvstore.server.api.rest.arguments import decode_name, flag_in, query_of, segment_of, timeout_of
from kvstore.server.api.rest.call import single
from kvstore.server.resources.long_work import Steps
from kvstore.server.service.protocol import Archives, DataService

AT_ONCE = 32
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
    remaining_ms: RemainingTtls = []  # with a `finish` step


_bodies = msgspec.msgpack.Decoder(RestoreBody)


class RestoreEndpoint:
    def __init__(self, service: DataService, archives: Archives, *, limits: Limits, bodies: BodyReader) -> None:
        self._service = service
        self._archives = archives
        self._limits = limits
        self._bodies = bodies

    async def restore(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        timeout_ms = timeout_of(request, query_of(request, frozenset({"timeout_ms"})), self._limits)
        body = await self._bodies.read(request, self._limits.request_bytes_max, "restore")
        is_etcd = self._service.max_request_bytes(keyspace) > 0
        steps = _decode_restore(body, self._limits.raised_to(ETCD_REQUEST_BYTES_MAX) if is_etcd else self._limits)
        operation, lease_steps = await self._bodies.parse(request, len(body), steps, self._service.slices(keyspace))
        service = self._as_restore(request)
        result = single(await service.execute(keyspace, [operation], timeout_ms=timeout_ms))
        assert type(result) is Restored, f"a restore was answered by {type(result).__name__}"
        await _restore_leases(service, keyspace, lease_steps, timeout_ms)
        return document(request, {"revision": result.revision, **bytes_field("end", result.end)})

    async def mark(self, request: web.Request) -> web.Response:
        keyspace = decode_name(segment_of(request, 3), "keyspace")
        restoring = request.method == "PUT"
        query = query_of(request, frozenset({"timeout_ms", "copy"} if restoring else {"timeout_ms"}))
        timeout_ms, copy = timeout_of(request, query, self._limits), flag_in(query, "copy")
        # An empty restore changes nothing, but is authorized, audited and limited like any other.
        single(await self._as_restore(request).execute(keyspace, [Restore(0, b"", 0, [])], timeout_ms=timeout_ms))
        # A restore whose other calls do not identify themselves would lock itself out.
        await self._archives.set_restoring(keyspace, restoring=restoring, closes=caller_of(request).restores, copy=copy)
        return document(request, documents.RestoreMark(name=keyspace, restoring=restoring))

    def _as_restore(self, request: web.Request) -> DataService:
        return self._service.acting_for(msgspec.structs.replace(caller_of(request), restores=True))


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
    if given.remaining_ms:
        if given.step is None or given.step.action != "finish":
            raise Invalid("remaining TTLs need the finish step of an import")
        operation = TimedImport(0, given.key, given.revision, given.records, given.step, given.remaining_ms)
    check_restore(operation, limits)
    yield None
    return operation, _plan_leases(given.records, given.leases, given.grants)


def _plan_leases(records: Sequence[Item], leases: list[int] | None, grants: Sequence[LeaseGrant]) -> list[Mutation]:
    """Raises Invalid."""
    if leases is None:
        return [GrantLease(0, one.id, one.ttl_ms, one.owner) for one in grants]
    if grants or len(leases) != len(records):
        raise Invalid("a restore takes either one lease id per record or leases to grant")
    steps: list[Mutation] = []
    for item, lease in zip(records, leases, strict=True):
        if lease:
            check_lease_id(lease)
            unchanged = Compare(item.key, "mod_revision", "==", item.mod_revision)
            steps.append(Txn(0, [unchanged], [LeasedPut(0, item.key, item.value, lease)]))
    return steps


async def _restore_leases(service: DataService, keyspace: str, steps: Sequence[Mutation], timeout_ms: int) -> None:
    """Waits out a rate limit: a repeated request would be charged for its records again. Raises KVError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_ms / 1_000

    async def run(step: Mutation) -> None:
        while (left_ms := int(1_000 * (deadline - loop.time()))) >= 1:
            try:
                single(await service.execute(keyspace, [step], timeout_ms=left_ms))
                return
            except LeaseNotFound:  # it has expired since; the key keeps the TTL that it was restored with
                return
            except RateLimited as error:
                await asyncio.sleep(min(error.retry_after_ms, left_ms) / 1_000)
        raise Timeout("the leases were not all restored in time")

    for first in range(0, len(steps), AT_ONCE):
        for error in await asyncio.gather(*map(run, steps[first : first + AT_ONCE]), return_exceptions=True):
            if error is not None:
                raise error
