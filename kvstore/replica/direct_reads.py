"""Handles damage that a read meets: a caller's, or the node's own for cluster records, split points and backups.

Invariant: such a read never continues with a default or a partial result. It fails with UNAVAILABLE, which its caller
           retries on another replica.
Invariant: the replica keeps running until it can be rebuilt (host/repair). One scan could otherwise stop a majority,
           each at a different record, and one record could stop a shard that has no other replica.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain

from kvstore.base.errors import Code, DamagedRecord, ReplicaStopped
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import FRAME_COST_MAX, MIB
from kvstore.base.shards import keyspace_prefix
from kvstore.operations import Mutation, traits
from kvstore.operations.traits import Priority
from kvstore.replica.replica import Replica
from kvstore.replica.requests import refusal
from kvstore.storage.planes import PLANES, plane_ranges
from kvstore.wire.stream import Refused

FOOTPRINT_BYTES_MAX = 4 * MIB  # of each range


def refuse_damaged(replica: Replica, frame_id: int, error: DamagedRecord) -> Refused:
    """Report the damage, and refuse a frame that has had no effect."""
    replica.report_damage(error)
    return refusal(frame_id, Code.UNAVAILABLE, _message(replica), definite=True)


def read_footprints(replica: Replica, operations: Sequence[Mutation]) -> None:
    """On a leader with known damage, read what these writes will. Raises DamagedRecord if that fails or is too much.

    An entry that met the damage in apply would stop the replica, and again after every restart.
    """
    state, store = replica.state, replica.environment.state_store
    if state is None or traits.priority(operations) == Priority.FINISHING:
        return
    shard, keys_left = state.descriptor, FRAME_COST_MAX
    prefix = keyspace_prefix(shard.keyspace)
    for access in chain.from_iterable(map(traits.footprint, operations)):
        if access.end == access.start + b"\0":
            if shard.covers(key := prefix + access.start):
                store.get_many([plane + key for plane in (b"", *PLANES)])
        elif bounds := overlap(prefix + access.start, access.end and prefix + access.end, shard.start, shard.end):
            for low, high in plane_ranges(*bounds):
                pairs, last = store.page(low, high, limit=max(keys_left, 1), bytes_max=FOOTPRINT_BYTES_MAX)
                keys_left -= len(pairs)
                if last is not None:
                    raise DamagedRecord("a write covers more keys than a damaged replica can check")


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
        raise ReplicaStopped(_message(replica)) from None


def _message(replica: Replica) -> str:
    """The cause is left out: it may quote a key that the caller has no access to."""
    if replica.is_only_voter:
        return f"the only copy of shard {replica.group} is damaged; run `kvctl doctor`"
    return f"this node's copy of shard {replica.group} is damaged; try another node, or run `kvctl doctor`"
