"""etcd's Lease service, on the native leases.

Invariant: a response's revision is read after its operation, so it includes the deletions of a lease that has ended.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from functools import partial

from kvstore.api.etcd import errors
from kvstore.api.etcd import messages as pb
from kvstore.api.etcd.batcher import Batcher
from kvstore.api.etcd.rpc import Call, Message, Method, RpcError, Status, Stream
from kvstore.base.limits import MIB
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

TTL_SECONDS_MIN = 2  # etcd's, with its default election timeout
RENEWALS_MAX = 256  # in flight per stream
KEYS_BYTES_MAX = 64 * MIB  # in one TimeToLive response
POLL_SECONDS = 0.02


def methods(batcher: Batcher) -> list[Method]:
    service = "/etcdserverpb.Lease/Lease"
    return [
        Method(service + "Grant", ("lease/grant",), pb.LeaseGrantRequest, partial(_grant, batcher)),
        Method(service + "Revoke", _routes("revoke"), pb.LeaseRevokeRequest, partial(_revoke, batcher)),
        Method(service + "TimeToLive", _routes("timetolive"), pb.LeaseTimeToLiveRequest, partial(_inspect, batcher)),
        Method(service + "Leases", _routes("leases"), pb.LeaseLeasesRequest, partial(_list, batcher)),
        Method(
            service + "KeepAlive",
            ("lease/keepalive",),
            pb.LeaseKeepAliveRequest,
            streaming=partial(_keep_alive, batcher),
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


async def _grant(batcher: Batcher, call: Call, request: Message) -> Message:
    lease, seconds = request.ID, max(request.TTL, TTL_SECONDS_MIN)
    if 1_000 * seconds > LEASE_TTL_MS_MAX:
        raise errors.LEASE_TTL_TOO_LARGE()
    if not lease:
        lease = await grant_new(batcher, call, seconds)
    elif not await batcher.write(call, GrantLease(0, lease, 1_000 * seconds)):
        raise errors.LEASE_EXISTS()
    with _after_write():
        return pb.LeaseGrantResponse(header=await _header(batcher, call), ID=lease, TTL=seconds)


@contextmanager
def _after_write() -> Iterator[None]:
    """A read that fails after a write must not tell the client that nothing was written."""
    try:
        yield
    except RpcError as error:
        raise errors.TIMED_OUT() from error


async def _revoke(batcher: Batcher, call: Call, request: Message) -> Message:
    if not request.ID:
        raise errors.LEASE_NOT_FOUND()
    revoked = await batcher.write(call, RevokeLease(0, request.ID))
    if revoked.done and revoked.revision:
        return pb.LeaseRevokeResponse(header=call.header(revoked.revision))
    with _after_write():
        if not revoked.done:
            await _settled(batcher, call, InspectLease(0, request.ID))
        if revoked.found:
            return pb.LeaseRevokeResponse(header=await _header(batcher, call))
    raise errors.LEASE_NOT_FOUND()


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


async def _inspect(batcher: Batcher, call: Call, request: Message) -> Message:
    lease, limit = request.ID, LEASE_PAGE_MAX if request.keys else 0
    keys: list[bytes] = []
    cursor, size = b"", 0
    while lease and (info := await _settled(batcher, call, InspectLease(0, lease, limit, cursor))):
        keys += info.keys
        if (size := size + sum(map(len, info.keys))) > KEYS_BYTES_MAX:
            raise RpcError(Status.RESOURCE_EXHAUSTED, f"kvstore: the lease's keys exceed {KEYS_BYTES_MAX // MIB} MiB")
        if info.cursor is None:
            return pb.LeaseTimeToLiveResponse(
                header=await _header(batcher, call),
                ID=lease,
                TTL=(min(info.left_ms, info.ttl_ms) - 1) // 1_000,
                grantedTTL=_seconds(info.ttl_ms),
                keys=sorted(keys),
            )
        cursor = info.cursor
    return pb.LeaseTimeToLiveResponse(header=await _header(batcher, call), ID=lease, TTL=-1)


async def _list(batcher: Batcher, call: Call, _: Message) -> Message:
    """As in etcd, the leases that expire first come first."""
    found: list[tuple[int, int]] = []
    cursor = b""
    while cursor is not None:
        page = await batcher.read(call, ListLeases(0, cursor))
        found += [(info.left_ms, info.lease) for info in page.leases]
        cursor = page.cursor
    response = pb.LeaseLeasesResponse(header=await _header(batcher, call))
    for count, (_left_ms, lease) in enumerate(sorted(found), 1):
        response.leases.add(ID=lease)
        if count % LEASE_PAGE_MAX == 0:
            await asyncio.sleep(0)
    return response


async def _keep_alive(batcher: Batcher, call: Call, stream: Stream) -> None:
    """The requests that arrive during one round of renewals form the next. Responses keep the order of requests."""
    received: asyncio.Queue[int | Exception | None] = asyncio.Queue(RENEWALS_MAX)

    async def receive() -> None:
        try:
            while (request := await stream.receive()) is not None:
                await received.put(request.ID)
            await received.put(None)
        except Exception as error:
            await received.put(error)

    receiver = asyncio.create_task(receive())
    try:
        while True:
            items = [await received.get(), *[received.get_nowait() for _ in range(received.qsize())]]
            if leases := [one for one in items if isinstance(one, int)]:
                await _renew(batcher, call, stream, leases)
            if isinstance(last := items[-1], Exception):
                raise last
            if last is None:
                return
            await stream.drain()
    finally:
        receiver.cancel()


async def _renew(batcher: Batcher, call: Call, stream: Stream, leases: list[int]) -> None:
    renewals = {lease: batcher.write(call, RenewLease(0, lease)) for lease in dict.fromkeys(leases) if lease}
    await asyncio.gather(*renewals.values())
    header = await _header(batcher, call)
    for lease in leases:
        seconds = _seconds(renewals[lease].result()) if lease else 0
        stream.send(pb.LeaseKeepAliveResponse(header=header, ID=lease, TTL=seconds))
