"""etcd's Lease service, on the native leases.

Invariant: once a grant or revocation has taken effect, no refused read makes it fail.
Invariant: a keep-alive waits for nothing but its renewal.
"""

import asyncio
import heapq
import math
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, cast

from kvstore.base.errors import KVError
from kvstore.base.limits import FRAME_OPERATIONS_MAX, MIB
from kvstore.operations.etcd import Describe
from kvstore.operations.leases import (
    LEASE_PAGE_MAX,
    LEASE_TTL_MS_MAX,
    GrantLease,
    InspectLease,
    LeaseInfo,
    ListLeases,
    RenewLease,
    RevokeLease,
)
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.deletes import patient
from kvstore.server.api.etcd.ranges import Budget, RangeReader
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError, Status, Stream
from kvstore.server.service.availability import Availability

TTL_SECONDS_MIN = 2  # etcd's, with its default election timeout
RENEWALS_MAX = FRAME_OPERATIONS_MAX  # in flight per stream
OWN_FRAME_RENEWALS_MIN = 32  # fewer share a frame with those of other streams
OWN_FRAME_TIMEOUT_MS = 2_000
BACKLOG_SECONDS = 0.5  # a stream that has had unread requests for this long has a backlog
HEADER_WAIT_SECONDS = 0.5  # a quarter of the shortest TTL
REVISION_READ_SECONDS = 1.0  # between background reads, on a node without a replica
KEYS_BYTES_MAX = 64 * MIB  # in one TimeToLive response
ITEM_BYTES = 64  # of memory for each listed key, beside its bytes
POLL_SECONDS = 0.02
MERGE_STEP = 256  # keys or leases added to a response between looks at the clock


class Headers:
    """Response headers for the calls that must not depend on a read."""

    def __init__(self, batcher: Batcher, availability: Availability) -> None:
        self._batcher = batcher
        self._availability = availability
        self._asked_at: dict[int, float] = {}

    def known(self, call: Call) -> Message:
        """The latest revision that this node knows. Like that of an etcd member, it may trail the leader's."""
        number = self._number(call)
        if (applied := self._availability.applied_revision(number)) is None:
            now = asyncio.get_running_loop().time()
            if now - self._asked_at.get(number, -math.inf) >= REVISION_READ_SECONDS:
                self._asked_at[number] = now
                self._read(call)
        return call.header(max(1, applied or 0, call.shown.revision))

    async def after_write(self, call: Call) -> Message:
        """The current revision, unless reading it is refused or slow."""
        await asyncio.wait([self._read(call)], timeout=HEADER_WAIT_SECONDS)
        return self.known(call)

    def _number(self, call: Call) -> int:
        return self._availability.keyspaces.numbers().get(call.keyspace, 0)

    def _read(self, call: Call) -> asyncio.Future[Any]:
        reading = self._batcher.read(call, Describe(0), lambda call, described: call.shown.note(described.revision))
        reading.add_done_callback(asyncio.Future.exception)  # a failure is ignored
        return reading


class UnreadRenewals:
    """Tells a stream that cannot keep up from one that gets bursts: it has unread requests two thirds of the time."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._looked_at = -math.inf
        self._unread = False

    def exists(self, now: float, *, unread: bool) -> bool:
        """Call after each round."""
        passed, self._looked_at = now - self._looked_at, now
        change = passed if self._unread else -2 * passed
        self._seconds, self._unread = min(2 * BACKLOG_SECONDS, max(0.0, self._seconds + change)), unread
        return self._seconds >= BACKLOG_SECONDS


def methods(
    batcher: Batcher, ranges: RangeReader, availability: Availability, note_backlog: Callable[[int], None]
) -> list[Method]:
    """`note_backlog` takes the id of a shard whose renewals are waiting to be read."""

    def report(call: Call) -> None:
        if (route := availability.route(availability.keyspaces.numbers().get(call.keyspace, 0))) is not None:
            note_backlog(route.id)

    service, headers = "/etcdserverpb.Lease/Lease", Headers(batcher, availability)
    return [
        Method(service + "Grant", ("lease/grant",), pb.LeaseGrantRequest, partial(_grant, batcher, headers)),
        Method(service + "Revoke", _routes("revoke"), pb.LeaseRevokeRequest, partial(_revoke, batcher, headers)),
        Method(
            service + "TimeToLive", _routes("timetolive"), pb.LeaseTimeToLiveRequest, partial(_inspect, batcher, ranges)
        ),
        Method(service + "Leases", _routes("leases"), pb.LeaseLeasesRequest, partial(_list, batcher, ranges)),
        Method(
            service + "KeepAlive",
            ("lease/keepalive",),
            pb.LeaseKeepAliveRequest,
            streaming=partial(_keep_alive, batcher, headers, report),
        ),
    ]


def _routes(name: str) -> tuple[str, ...]:
    return f"lease/{name}", f"kv/lease/{name}"


def _header(batcher: Batcher, call: Call) -> Awaitable[Message]:
    return batcher.read(call, Describe(0), lambda call, described: call.header(described.revision))


def _seconds(ttl_ms: int) -> int:
    """Rounds up: a native lease may last under a second, and 0 means that a lease has ended."""
    return -(-ttl_ms // 1_000)


async def grant_new(batcher: Batcher, call: Call, seconds: int) -> int:
    """Grant a lease with an unused id, which a JSON number can hold."""
    while True:
        lease = secrets.randbits(53)
        if lease and await batcher.write(call, GrantLease(0, lease, 1_000 * seconds)):
            return lease


async def _grant(batcher: Batcher, headers: Headers, call: Call, request: Message) -> Message:
    lease, seconds = request.ID, max(request.TTL, TTL_SECONDS_MIN)
    if 1_000 * seconds > LEASE_TTL_MS_MAX:
        raise errors.LEASE_TTL_TOO_LARGE()
    if not lease:
        lease = await grant_new(batcher, call, seconds)
    elif not await batcher.write(call, GrantLease(0, lease, 1_000 * seconds)):
        raise errors.LEASE_EXISTS()
    return pb.LeaseGrantResponse(header=await headers.after_write(call), ID=lease, TTL=seconds)


async def _revoke(batcher: Batcher, headers: Headers, call: Call, request: Message) -> Message:
    if not request.ID:
        raise errors.LEASE_NOT_FOUND()
    revoked = await batcher.write(call, RevokeLease(0, request.ID))
    if revoked.done and revoked.revision:
        return pb.LeaseRevokeResponse(header=call.header(revoked.revision))
    if not revoked.done:
        await _keys_deleted(batcher, patient(call), request.ID)
    if not revoked.found:
        raise errors.LEASE_NOT_FOUND()
    return pb.LeaseRevokeResponse(header=await headers.after_write(call))


async def _keys_deleted(batcher: Batcher, call: Call, lease: int) -> None:
    """The lease has ended, so the only failure is an unknown outcome."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + call.timeout_ms / 1_000
    while loop.time() < deadline:
        with suppress(RpcError):
            await _settled(batcher, call, InspectLease(0, lease))
            return
        await asyncio.sleep(POLL_SECONDS)
    raise errors.TIMED_OUT()


async def _settled(batcher: Batcher, call: Call, operation: InspectLease) -> LeaseInfo | None:
    """The live lease, or None once it has ended and all its keys are deleted."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + call.timeout_ms / 1_000
    while True:
        info: LeaseInfo | None = await batcher.read(call, operation)
        if info is None or info.left_ms:
            return info
        if loop.time() > deadline:
            raise errors.TIMED_OUT()
        await asyncio.sleep(POLL_SECONDS)


async def _inspect(batcher: Batcher, ranges: RangeReader, call: Call, request: Message) -> Message:
    if not request.keys:
        return await _time_to_live(batcher, call, request.ID, None)
    async with ranges.budget(call, serializable=False) as budget:
        return await _time_to_live(batcher, call, request.ID, budget)


async def _time_to_live(batcher: Batcher, call: Call, lease: int, budget: Budget | None) -> Message:
    """With a `budget`, it lists the keys."""
    pages: list[deque[bytes]] = []
    cursor, size, limit = b"", 0, LEASE_PAGE_MAX if budget else 0
    while lease and (info := await _settled(batcher, call, InspectLease(0, lease, limit, cursor))):
        if budget is not None:
            pages.append(deque(sorted(info.keys)))
            if (size := size + sum(map(len, info.keys))) > (size_max := min(KEYS_BYTES_MAX, budget.bytes_max)):
                raise RpcError(Status.RESOURCE_EXHAUSTED, f"kvstore: the lease's keys exceed {size_max // MIB} MiB")
            await budget.resize(min(budget.bytes_max, size + ITEM_BYTES * LEASE_PAGE_MAX * (len(pages) - 1)))
        if info.cursor is None:
            response = pb.LeaseTimeToLiveResponse(
                header=await _header(batcher, call),
                ID=lease,
                TTL=(min(info.left_ms, info.ttl_ms) - 1) // 1_000,
                grantedTTL=_seconds(info.ttl_ms),
            )
            slices = call.service.slices(call.keyspace)
            for count, key in enumerate(heapq.merge(*map(_drained, pages)), 1):
                response.keys.append(key)
                if count % MERGE_STEP == 0:
                    await slices.pause()
            return response
        cursor = info.cursor
    return pb.LeaseTimeToLiveResponse(header=await _header(batcher, call), ID=lease, TTL=-1)


def _drained(keys: deque[bytes]) -> Iterator[bytes]:
    """Frees each key as the response copies it."""
    while keys:
        yield keys.popleft()


async def _list(batcher: Batcher, ranges: RangeReader, call: Call, _: Message) -> Message:
    """As in etcd, the leases that expire first come first."""
    pages: list[list[tuple[int, int]]] = []
    cursor = b""
    async with ranges.budget(call, serializable=False) as budget:
        while cursor is not None:
            page = await batcher.read(call, ListLeases(0, cursor))
            pages.append(sorted([(info.left_ms, info.lease) for info in page.leases]))
            await budget.resize(min(budget.bytes_max, budget.used + 2 * ITEM_BYTES * len(page.leases)))
            cursor = page.cursor
        response = pb.LeaseLeasesResponse(header=await _header(batcher, call))
        slices = call.service.slices(call.keyspace)
        for count, (_left_ms, lease) in enumerate(heapq.merge(*pages), 1):
            response.leases.add(ID=lease)
            if count % MERGE_STEP == 0:
                await slices.pause()
    return response


async def _keep_alive(
    batcher: Batcher, headers: Headers, report: Callable[[Call], None], call: Call, stream: Stream
) -> None:
    """The requests that arrive during one round of renewals form the next. Responses keep the order of requests."""
    received: asyncio.Queue[int | Exception | None] = asyncio.Queue(RENEWALS_MAX)

    async def receive() -> None:
        try:
            while (request := await stream.receive()) is not None:
                await received.put(request.ID)
            await received.put(None)
        except Exception as error:
            await received.put(error)

    async def has_unread() -> bool:
        """Unless the queue is full, `receive` takes some in every iteration of the event loop."""
        queued = received.qsize()
        await asyncio.sleep(0)
        return received.full() or received.qsize() > queued

    receiver, backlog = asyncio.create_task(receive()), UnreadRenewals()
    try:
        while True:
            items = [await received.get(), *[received.get_nowait() for _ in range(received.qsize())]]
            if leases := [one for one in items if isinstance(one, int)]:
                ttls_ms = await _renew(batcher, call, [lease for lease in dict.fromkeys(leases) if lease])
                response = pb.LeaseKeepAliveResponse(header=headers.known(call))
                for lease in leases:
                    response.ID, response.TTL = lease, _seconds(ttls_ms.get(lease, 0))
                    stream.send(response)
            if isinstance(last := items[-1], Exception):
                raise last
            if last is None:
                return
            await stream.drain()
            unread = len(leases) >= OWN_FRAME_RENEWALS_MIN and await has_unread()
            if backlog.exists(asyncio.get_running_loop().time(), unread=unread):
                report(call)
    finally:
        receiver.cancel()


async def _renew(batcher: Batcher, call: Call, leases: list[int]) -> dict[int, int]:
    """Each lease's TTL in milliseconds, or 0 if it has ended.

    A large round first tries a frame of its own, which needs no session and no future per lease. Renewals may be
    repeated, so after any failure the batcher takes over, with its retries.
    """
    if len(leases) >= OWN_FRAME_RENEWALS_MIN:
        with suppress(KVError):
            renewals = [RenewLease(0, lease) for lease in leases]
            results = await call.service.execute(call.keyspace, renewals, timeout_ms=OWN_FRAME_TIMEOUT_MS)
            if set(map(type, results)) == {int}:
                return dict(zip(leases, cast(list[int], results), strict=True))
    ttls_ms = await asyncio.gather(*[batcher.write(call, RenewLease(0, lease)) for lease in leases])
    return dict(zip(leases, ttls_ms, strict=True))
