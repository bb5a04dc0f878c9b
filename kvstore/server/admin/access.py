"""How the operation modules use `NodeAdmin` without importing it, and how the meta leader reads and writes records.

Those reads and writes bypass the checks that keep clients out of the system keyspace.
"""

from typing import Protocol

import msgspec

from kvstore import operations as ops
from kvstore.base.errors import NotLeader, Timeout, Unavailable
from kvstore.operations import Failure, Mismatch, Mutation, Result
from kvstore.server.admin.peers.calls import META_TIMEOUT_MS
from kvstore.server.admin.peers.rpc import AdminCall
from kvstore.server.meta.members import Records
from kvstore.server.replica.replica import Replica
from kvstore.server.router.router import ShardRouter
from kvstore.wire.stream import LINEARIZABLE, Mutate, Read, Refused


class NodeAccess(Protocol):
    """See `NodeAdmin` for each method."""

    async def at_leader[R](self, shard: int, call: AdminCall[R], *, seconds: float | None = None) -> R: ...
    def leader_address(self, shard: int) -> str | None: ...
    def led(self, shard: int) -> Replica: ...
    def require_quorum(self, shard: int) -> None: ...
    def led_records(self) -> Records: ...
    def local_records(self, *, stale: bool = False) -> Records | None: ...
    def node_id(self, node: str) -> str: ...
    async def bind_founders(self) -> None: ...
    async def write_meta(self, operation: Mutation) -> Result: ...


async def catch_up_meta(router: ShardRouter, replica: Replica) -> None:
    """Wait until the local state includes every acknowledged write. Raises NotLeader."""
    await confirm_leadership(router, replica, b"members/", timeout_ms=META_TIMEOUT_MS)


async def confirm_leadership(router: ShardRouter, replica: Replica, key: bytes, *, timeout_ms: int) -> None:
    """Read any key of the shard linearizably, which takes a majority. Raises NotLeader."""
    assert replica.state is not None
    frame = Read(
        id=0,
        shard=replica.group,
        version=replica.state.descriptor.version,
        timeout_ms=timeout_ms,
        max_staleness_ms=LINEARIZABLE,
        operations=msgspec.Raw(ops.encode([ops.Get(0, key)])),
    )
    answer = await router.ask_here(frame)
    if isinstance(answer, Refused):
        raise NotLeader(answer.message)


async def commit_meta(router: ShardRouter, replica: Replica, operation: Mutation) -> Result:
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
