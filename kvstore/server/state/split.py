"""Validates splits and computes both descriptors, identically on every replica.

The left half keeps the id, start key, Raft group and log; the right half is the child. The child's replicas have the
same nodes and roles as the parent's, and are numbered 1, 2, ... in the order of the parent's replica ids. The shard
epoch in the command fixes this set.

Invariant: the halves cover the old range exactly, and both have the old shard version + 1.
Invariant: the child's `conf` starts at the initial value of a new group.
Invariant: a key group is never divided.
Invariant: splits are rejected in a joint configuration, since neither half of it may decide alone for the child.
"""

from typing import Final

import msgspec

from kvstore.base.errors import Code
from kvstore.base.ids import DEFAULT_SHARD
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor
from kvstore.operations import Failure
from kvstore.server.state.command import Split
from kvstore.server.state.key_groups import is_legal_cut
from raft.types import ConfState

BORN_CONF = 1
"""The initial value for a bootstrapped group or a split child."""

MOVED: Final = Failure(int(Code.STALE_ROUTE), "The shard epoch changed after the split was requested.")
JOINT: Final = Failure(
    int(Code.CONFLICT), "The shard has a membership change in progress; retry the split when it ends."
)
OUTSIDE: Final = Failure(int(Code.INVALID), "The split key must be strictly inside the shard's range.")
ONE_SHARD: Final = Failure(int(Code.INVALID), "An etcd keyspace has one shard, which cannot be split.")
PARTS_GROUP: Final = Failure(int(Code.INVALID), "The split key is inside a key group, which must stay in one shard.")


def divide(
    descriptor: ShardDescriptor, conf_state: ConfState, split: Split
) -> tuple[ShardDescriptor, ShardDescriptor] | Failure:
    """Return (left, right), or the reason the split is rejected."""
    if (split.version, split.conf) != (descriptor.version, descriptor.conf):
        return MOVED
    if conf_state.voters_outgoing:
        return JOINT
    if not descriptor.start < split.key < descriptor.end or split.child <= DEFAULT_SHARD:
        return OUTSIDE
    if not is_legal_cut(split.key[KEYSPACE_PREFIX_BYTES:]):
        return PARTS_GROUP
    version = descriptor.version + 1
    left = msgspec.structs.replace(descriptor, end=split.key, version=version)
    places = sorted(descriptor.replicas, key=lambda place: place.replica_id)
    replicas = tuple(Replica(place.node, number, place.role) for number, place in enumerate(places, 1))
    right = msgspec.structs.replace(
        descriptor, id=split.child, start=split.key, version=version, conf=BORN_CONF, replicas=replicas
    )
    return left, right


def first_members(descriptor: ShardDescriptor) -> ConfState:
    """The child's initial membership."""
    return ConfState(
        voters=tuple(place.replica_id for place in descriptor.replicas if place.role == ReplicaRole.VOTER),
        learners=tuple(place.replica_id for place in descriptor.replicas if place.role == ReplicaRole.LEARNER),
    )
