"""Reads and writes cluster records on the meta leader, bypassing the checks that keep clients out of the system
keyspace.

Called by: admin/node_admin, admin/membership.
"""

from __future__ import annotations

import msgspec

from kvstore import operations as ops
from kvstore.admin.calls import META_TIMEOUT_MS
from kvstore.base.errors import NotLeader, Timeout, Unavailable
from kvstore.operations import Failure, Mismatch, Mutation, Result
from kvstore.replica.replica import Replica
from kvstore.router.router import ShardRouter
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read, Refused


async def catch_up(router: ShardRouter, replica: Replica) -> None:
    """Wait until the local state includes every acknowledged write. Raises NotLeader."""
    assert replica.state is not None
    frame = Read(
        id=0,
        shard=replica.group,
        version=replica.state.descriptor.version,
        timeout_ms=META_TIMEOUT_MS,
        max_staleness_ms=LINEARIZABLE,
        operations=msgspec.Raw(ops.encode([ops.Get(0, b"members/")])),  # any key will do
    )
    answer = await router.ask_here(frame)
    if isinstance(answer, Refused):
        raise NotLeader(answer.message)


async def write(router: ShardRouter, replica: Replica, operation: Mutation) -> Result:
    """Commit one mutation of the cluster records. Raises KVError."""
    assert replica.state is not None
    frame = Mutate(
        id=0,
        shard=replica.group,
        version=replica.state.descriptor.version,
        timeout_ms=META_TIMEOUT_MS,
        session=b"",
        low=0,
        issued_at=0,
        operations=msgspec.Raw(ops.encode([operation])),
    )
    answer = await router.ask_here(frame)
    if isinstance(answer, Refused):
        raise NotLeader(answer.message) if answer.definite else Timeout(answer.message)
    result = answer.results[0]
    if isinstance(result, Failure):
        raise Unavailable(result.message)
    if isinstance(result, Mismatch):
        raise Unavailable("a cluster record was modified concurrently; try again")
    return result
