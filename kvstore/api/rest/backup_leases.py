"""Restores leases, and attaches restored keys to them.

Invariant: a key is attached only while it has its restored revision, so a repeated request changes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from kvstore.api.rest.call import single
from kvstore.backup.frames import LeaseGrant
from kvstore.base.errors import Invalid, LeaseNotFound, Timeout
from kvstore.operations import Compare, Item, LeasedPut, Mutation, Txn
from kvstore.operations.leases import GrantLease, check_lease_id
from kvstore.service.protocol import DataService

AT_ONCE = 32


def plan_leases(records: Sequence[Item], leases: list[int] | None, grants: Sequence[LeaseGrant]) -> list[Mutation]:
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


async def restore_leases(service: DataService, keyspace: str, steps: Sequence[Mutation], timeout_ms: int) -> None:
    """Raises KVError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_ms / 1_000

    async def run(step: Mutation) -> None:
        if (left_ms := int(1_000 * (deadline - loop.time()))) < 1:
            raise Timeout("the leases were not all restored in time")
        with suppress(LeaseNotFound):  # it has expired since; the key keeps the TTL that it was restored with
            single(await service.execute(keyspace, [step], timeout_ms=left_ms))

    for first in range(0, len(steps), AT_ONCE):
        for error in await asyncio.gather(*map(run, steps[first : first + AT_ONCE]), return_exceptions=True):
            if error is not None:
                raise error
