"""Hash and HashKV: a CRC-32 of the keys, values, revisions, versions and leases that exist at one revision.

Invariant: a node with a replica reads the records from that replica, never from the leader, so divergence shows.
Invariant: the hash depends on those records only: not on page boundaries, history or compactions. It must stay the same
           in later releases, because members are compared during upgrades.
"""

import asyncio
import zlib
from contextlib import suppress
from struct import Struct

from kvstore.base.errors import Code, Overloaded, Timeout, Unavailable
from kvstore.operations import Failure, ReadOperation, Result
from kvstore.operations.etcd import ANY_STALENESS, FUTURE_REVISION, Describe, Described, Range, Ranged
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import LEADER_WAIT_MS
from kvstore.server.api.etcd.privileges import SERVICE, Privileges
from kvstore.server.api.etcd.ranges import RESTARTS_MAX, RETRY_SECONDS, WAIT_SECONDS_MAX, slot_of
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError
from kvstore.server.resources.long_work import Slices
from kvstore.server.resources.pool import Pool

HASHES_MAX = 8  # in progress on a listener; each holds one page
KEYSPACE_HASHES_MAX = 2
NEVER_COMPACTED = -1
_EMPTY = zlib.crc32(b"kvstore")  # clients take a hash of 0 for a failure
_RECORD = Struct(">IIqqqq")


class Hasher:
    def __init__(self, privileges: Privileges) -> None:
        self._privileges = privileges
        self._slots = Pool(HASHES_MAX, keyspace_max=KEYSPACE_HASHES_MAX)

    def methods(self) -> list[Method]:
        return [
            Method(SERVICE + "Hash", ("maintenance/hash",), pb.HashRequest, self._hash),
            Method(SERVICE + "HashKV", ("maintenance/hashkv",), pb.HashKVRequest, self._hash_kv),
        ]

    async def _hash(self, call: Call, _: Message) -> Message:
        with self._privileges.require(call, "Hash", "read"):
            state, checksum = await self._run(call, 0)
        return pb.HashResponse(header=call.header(state.revision), hash=checksum)

    async def _hash_kv(self, call: Call, request: Message) -> Message:
        revision = max(0, request.revision)
        with self._privileges.require(call, "HashKV", "read"):
            state, checksum = await self._run(call, revision)
        header, compacted = call.header(state.revision), state.compacted or NEVER_COMPACTED
        return pb.HashKVResponse(header=header, hash=checksum, compact_revision=compacted)

    async def _run(self, call: Call, revision: int) -> tuple[Described, int]:
        with await slot_of(self._slots, call):
            return await _hash_at(call, revision)


async def _hash_at(call: Call, revision: int) -> tuple[Described, int]:
    """A hash of the current revision (0) starts again if a compaction overtakes it."""
    for _ in range(1 + RESTARTS_MAX):
        state = await _describe(call)
        if revision > state.revision:
            raise errors.FUTURE_REVISION()
        if 0 < revision < state.compacted:
            raise errors.COMPACTED()
        try:
            return state, await _checksum(call, revision or state.revision)
        except RpcError as error:
            if revision or error.kind is not errors.COMPACTED:
                raise
    raise errors.TIMED_OUT()


async def _describe(call: Call) -> Described:
    """Prefers the leader, so that members agree on the current revision right after a write."""
    result = None
    if call.has_leader():
        with suppress(Unavailable, Timeout):
            (result,), _, _ = await call.service.query(call.keyspace, [Describe(0)], timeout_ms=LEADER_WAIT_MS)
    if result is None:
        result = await _read_nearest(call, Describe(0))
    if isinstance(result, Failure):
        raise errors.rpc_error(result, call)
    assert isinstance(result, Described)
    return result


async def _checksum(call: Call, revision: int) -> int:
    checksum, slices = _EMPTY, call.slices()
    start: bytes | None = b""
    while start is not None:
        page = await _page(call, Range(0, start, b"", revision=revision), slices)
        for one in page.items:
            numbers = _RECORD.pack(
                len(one.key), len(one.value), one.create_revision, one.mod_revision, one.version, one.lease
            )
            checksum = zlib.crc32(one.value, zlib.crc32(numbers + one.key, checksum))
        start = page.cursor
    return checksum


async def _page(call: Call, operation: Range, slices: Slices) -> Ranged:
    """Waits for the replica to reach the revision and to load its history, and waits out overload."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + WAIT_SECONDS_MAX
    while loop.time() < deadline:
        await slices.next()
        with suppress(Overloaded):
            result = await _read_nearest(call, operation)
            if isinstance(result, Ranged):
                if result.cursor != operation.start:
                    return result
                continue
            assert isinstance(result, Failure)
            if result.reason != FUTURE_REVISION and result.code != Code.OVERLOADED:
                raise errors.rpc_error(result, call)
        await asyncio.sleep(RETRY_SECONDS)
    raise errors.TIMED_OUT()


async def _read_nearest(call: Call, operation: ReadOperation) -> Result:
    """From this node's replica, if it has one."""
    (result,), _, _ = await call.service.query(
        call.keyspace, [operation], timeout_ms=call.timeout_ms, max_staleness_ms=ANY_STALENESS
    )
    return result
