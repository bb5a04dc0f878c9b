"""Grants, renews, inspects, lists and revokes leases by id."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from kvstore.base.errors import KVError, LeaseNotFound, Timeout
from kvstore.client.answers import unexpected
from kvstore.client.dispatch.many import run_many
from kvstore.client.dispatch.pending import MUTATION
from kvstore.client.dispatch.submitter import Submitter
from kvstore.operations import GetTtl, Mutation, ReadOperation, first_key
from kvstore.operations import leases as wire
from kvstore.wire.stream import LINEARIZABLE

POLL_SECONDS_MIN = 0.002
POLL_SECONDS_MAX = 0.1
REVOKE_LATER_SECONDS = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseInfo:
    """A live lease. `ttl` and `remaining` are in seconds. `keys` is sorted, or None unless it was requested."""

    id: int
    ttl: float
    remaining: float
    owner: str
    keys: list[bytes] | None = None


async def grant(submitter: Submitter, ttl_ms: int, timeout: float | None) -> int:
    deadline = submitter.deadline(timeout)
    while True:
        lease = submitter.runtime.rng.randrange(1, 1 << 53)
        if await _call(submitter, wire.GrantLease(0, lease, ttl_ms), MUTATION, int, deadline - submitter.loop.time()):
            return lease


async def renew(submitter: Submitter, lease: int, timeout: float | None) -> float:
    if ttl_ms := await _call(submitter, wire.RenewLease(0, lease), MUTATION, int, timeout):
        return ttl_ms / 1000
    raise _not_found(lease)


async def revoke(submitter: Submitter, lease: int, timeout: float | None) -> bool:
    deadline, now = submitter.deadline(timeout), submitter.loop.time
    revoked = await _call(submitter, wire.RevokeLease(0, lease), MUTATION, wire.LeaseRevoked, timeout)
    done, pause = revoked.done, POLL_SECONDS_MIN
    while not done:
        await asyncio.sleep(min(pause, deadline - now()))
        pause = min(2 * pause, POLL_SECONDS_MAX)
        try:
            page = await _inspect(submitter, wire.InspectLease(0, lease), deadline - now())
        except KVError as error:
            raise Timeout(f"lease {lease} has ended, but its keys are still being deleted") from error
        done = page is None or page.left_ms > 0  # the id may have been granted again
    return revoked.found


def revoke_later(submitter: Submitter, lease: int) -> None:
    """Revoke the lease once the store is back. An outage extends leases, and others may be waiting for this one."""
    operation = wire.RevokeLease(0, lease)
    with suppress(KVError):  # the client is closed or full; the lease expires instead
        request = submitter.submit(operation, operation.key, MUTATION, None, REVOKE_LATER_SECONDS)
        request.add_done_callback(lambda done: done.cancelled() or done.exception())


async def seconds_left(submitter: Submitter, lease: int, timeout: float) -> float:
    """Never 0: the keys of an ended lease exist until they are deleted."""
    return max(1, await _call(submitter, wire.LeaseTtl(0, lease), LINEARIZABLE, int, timeout)) / 1000


async def remaining_ms(submitter: Submitter, lifetimes: Sequence[tuple[int, int]], timeout: float | None) -> list[int]:
    """The time left for each (ttl_ms, lease) of a page. It is 0 only for a key that has neither."""
    reads = [wire.LeaseTtl(0, lease) for lease in sorted({lease for _, lease in lifetimes if lease})]
    results = await run_many(submitter, reads, LINEARIZABLE, timeout)
    left_ms = {}
    for read, result in zip(reads, results, strict=True):
        if type(result) is not int:
            raise result if isinstance(result, KVError) else unexpected(result)
        left_ms[read.lease] = max(1, result)
    return [left_ms.get(lease, ttl_ms) for ttl_ms, lease in lifetimes]


async def info(submitter: Submitter, lease: int, timeout: float | None, *, keys: bool) -> LeaseInfo:
    found: set[bytes] = set()
    cursor = b""
    while True:
        page = await _inspect(submitter, wire.InspectLease(0, lease, wire.LEASE_PAGE_MAX * keys, cursor), timeout)
        if page is None or page.left_ms == 0:
            raise _not_found(lease)
        if not keys:
            return _public(page)
        found.update(page.keys)
        reads = await run_many(submitter, (GetTtl(0, key) for key in page.unverified), LINEARIZABLE, timeout)
        for key, result in zip(page.unverified, reads, strict=True):
            if isinstance(result, KVError):
                raise result
            if type(result) is wire.KeyLease and result.lease == lease:
                found.add(key)
        if page.cursor is None:
            return _public(page, sorted(found))
        cursor = page.cursor


async def list_all(submitter: Submitter, timeout: float | None) -> list[LeaseInfo]:
    found: list[LeaseInfo] = []
    cursor: bytes | None = b""
    while cursor is not None:
        page: wire.LeasePage = await _call(submitter, wire.ListLeases(0, cursor), LINEARIZABLE, wire.LeasePage, timeout)
        found += map(_public, page.leases)
        cursor = page.cursor
    return sorted(found, key=lambda lease: lease.id)


async def _call[T](
    submitter: Submitter, operation: Mutation | ReadOperation, mode: int, kind: type[T], timeout: float | None
) -> T:
    result = await submitter.submit(operation, first_key(operation), mode, None, timeout)
    if not isinstance(result, kind):
        raise unexpected(result)
    return result


async def _inspect(submitter: Submitter, operation: wire.InspectLease, timeout: float | None) -> wire.LeaseInfo | None:
    result = await submitter.submit(operation, operation.key, LINEARIZABLE, None, timeout)
    if result is None or type(result) is wire.LeaseInfo:
        return result
    raise unexpected(result)


def _public(page: wire.LeaseInfo, keys: list[bytes] | None = None) -> LeaseInfo:
    return LeaseInfo(id=page.lease, ttl=page.ttl_ms / 1000, remaining=page.left_ms / 1000, owner=page.owner, keys=keys)


def _not_found(lease: int) -> LeaseNotFound:
    return LeaseNotFound(f"lease {lease} does not exist: it has expired or was revoked")
