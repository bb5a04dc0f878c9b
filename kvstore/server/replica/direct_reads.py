"""Handles damage that a read meets: a caller's, or the node's own for cluster records, split points and backups.

Invariant: such a read never continues with a default or a partial result. It fails with UNAVAILABLE, which its caller
           retries on another replica.
Invariant: the replica keeps running until it can be rebuilt (multiraft/damage/repair). One scan could otherwise stop a
           majority, each at a different record, and one record could stop a shard that has no other replica.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.base.errors import DamagedRecord, OnlyCopyDamaged, ReplicaStopped
from kvstore.server.replica.replica import Replica
from kvstore.storage.errors import FileDamaged
from kvstore.storage.planes import PLANES
from kvstore.wire.stream import Refused


def refuse_damaged(replica: Replica, frame_id: int, error: DamagedRecord) -> Refused:
    """Report the damage, and refuse a frame that has had no effect."""
    replica.report_damage(error)
    shown = _for_caller(replica, error)
    return Refused(frame_id, 0, shown.code, shown.message, True, shown.retry_after_ms, reason=shown.reason)


@contextmanager
def reading(replica: Replica) -> Iterator[None]:
    """Reports damage that the block meets, and raises ReplicaStopped.

    The block may await. If the replica's range changes meanwhile, the damage may belong to a neighbour, so it is left
    to the next reader.
    """
    state = replica.state
    version = None if state is None else state.descriptor.version
    try:
        yield
    except DamagedRecord as error:
        if state is not None and replica.state is state and state.descriptor.version == version:
            replica.report_damage(error)
        raise _for_caller(replica, error) from None


def _for_caller(replica: Replica, error: DamagedRecord) -> ReplicaStopped:
    """The cause is left out: it may quote a key that the caller has no access to."""
    group = replica.group
    if not replica.is_only_voter:
        return ReplicaStopped(f"this node's copy of shard {group} is damaged; try another node, or run `kvctl doctor`")
    environment, key = replica.environment, error.data_key
    is_replaced = key is not None and any(environment.state_store.is_unflushed(one + key) for one in (b"", *PLANES))
    environment.flush_wanted |= is_replaced
    # A retry can succeed after the file's rewrite, or after that flush.
    kind = ReplicaStopped if isinstance(error, FileDamaged) or is_replaced else OnlyCopyDamaged
    return kind(f"the only copy of shard {group} is damaged; run `kvctl doctor`")
