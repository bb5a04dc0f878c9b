"""Handles damage that the node meets when it reads a replica for itself: cluster records, split points, backups.

Callers' reads take read_path.py instead.

Invariant: such a read never continues with a default or a partial result. It fails with UNAVAILABLE, which its caller
           retries on another replica, and this replica is reported so that it is rebuilt.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.base.errors import DamagedRecord, ReplicaStopped
from kvstore.replica.replica import Replica


def stop_damaged(replica: Replica, error: DamagedRecord) -> None:
    """Stop the replica, unless it has stopped already. Not for use in apply."""
    if not replica.failed:
        replica.mark_corrupt(error)


@contextmanager
def reading(replica: Replica, *, background: bool = False) -> Iterator[None]:
    """Raises ReplicaStopped if the block meets damage. In the `background`, the replica serves on until another leads.

    The block may await. If the replica's range changes meanwhile, the damage may belong to a neighbour, so it is left
    to the next reader.
    """
    state = replica.state
    version = None if state is None else state.descriptor.version
    try:
        yield
    except DamagedRecord as error:
        if state is not None and replica.state is state and state.descriptor.version == version:
            if background:
                replica.report_damage(error)
            else:
                stop_damaged(replica, error)
        # The cause is left out: it may quote a key that the caller has no access to.
        raise ReplicaStopped(f"this node's copy of shard {replica.group} is damaged; try another node") from None
