"""Handles damage that the node meets when it reads a replica for itself: cluster records, split points, backups.

Callers' reads take read_path.py instead.

Invariant: such a read never continues with a default or a partial result. It fails with UNAVAILABLE, which its caller
           retries on another replica, and this replica stops so that it is rebuilt.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.base.errors import DamagedRecord, ReplicaStopped
from kvstore.replica.replica import Replica


def report_damage(replica: Replica, error: DamagedRecord) -> ReplicaStopped:
    """Stop the replica, unless it has stopped already, and return the error for the reader. Not for use in apply."""
    if not replica.failed:
        replica.mark_corrupt(error)
    return _stopped(replica)


@contextmanager
def reading(replica: Replica) -> Iterator[None]:
    """Raises ReplicaStopped if the block meets damage.

    The block may await. If the replica's range changes meanwhile, the damage may belong to a neighbour, so it is left
    to the next reader.
    """
    state = replica.state
    version = None if state is None else state.descriptor.version
    try:
        yield
    except DamagedRecord as error:
        if state is not None and replica.state is state and state.descriptor.version == version:
            raise report_damage(replica, error) from None
        raise _stopped(replica) from None


def _stopped(replica: Replica) -> ReplicaStopped:
    """The cause is left out: it may quote a key that the caller has no access to."""
    return ReplicaStopped(f"this node's copy of shard {replica.group} is damaged; try another node")
