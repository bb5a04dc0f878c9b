"""Derives the shard descriptor from a configuration change, identically on every replica.

The entry's context names the node of each new replica. Roles come from the Raft ConfState.

Invariant: the descriptor lists exactly the ConfState's members, and each change increments `conf`.
Invariant: an added replica's id is FOUNDERS_IDS_MAX plus the index of the entry that adds it; initial replicas have
           smaller ids. Ids therefore increase and are never reused, and an id alone shows whether a configuration
           without it predates its addition or follows its removal.
"""

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.shards import Replica as ReplicaPlace
from kvstore.base.shards import ReplicaRole, ShardDescriptor
from kvstore.storage.protocol import ShardImage
from raft import ConfState

FOUNDERS_IDS_MAX = 1_000


def id_of_addition(index: int) -> int:
    """The id of the replica that a change at this index of the log adds."""
    return FOUNDERS_IDS_MAX + index


def was_removed(replica_id: int, descriptor: ShardDescriptor, applied_index: int) -> bool:
    """Whether the replica has been removed. A new replica may receive a snapshot that predates its addition; mistaking
    that for a removal would tombstone its id permanently."""
    if any(place.replica_id == replica_id for place in descriptor.replicas):
        return False
    return replica_id <= FOUNDERS_IDS_MAX or applied_index >= replica_id - FOUNDERS_IDS_MAX


class ConfContext(msgspec.Struct, array_like=True, frozen=True):
    """The context of a configuration change: the nodes of the replicas that it adds."""

    nodes: tuple[tuple[int, str], ...] = ()  # (replica id, node id)


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(ConfContext)


def encode_context(context: ConfContext) -> bytes:
    return _encode(context)


def decode_context(data: bytes) -> ConfContext:
    """Raises DamagedRecord."""
    try:
        return _decoder.decode(data) if data else ConfContext()
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedRecord(f"the context of a configuration change cannot be decoded: {error}") from None


def changed_descriptor(descriptor: ShardDescriptor, conf_state: ConfState, context: ConfContext) -> ShardDescriptor:
    """The descriptor after a change that led to `conf_state`."""
    nodes = {place.replica_id: place.node for place in descriptor.replicas}
    nodes.update(dict(context.nodes))
    voters = set(conf_state.voters) | set(conf_state.voters_outgoing)
    members = sorted(voters | set(conf_state.learners))
    assert nodes.keys() >= set(members), "a replica was added without its node"
    replicas = tuple(
        ReplicaPlace(
            node=nodes[replica_id],
            replica_id=replica_id,
            role=ReplicaRole.VOTER if replica_id in voters else ReplicaRole.LEARNER,
        )
        for replica_id in members
    )
    return msgspec.structs.replace(descriptor, conf=descriptor.conf + 1, replicas=replicas)


def image_conf_state(image: ShardImage) -> ConfState:
    """The Raft ConfState of a flushed image."""
    voters, learners, voters_outgoing, learners_next, auto_leave = image.conf_state
    return ConfState(voters, learners, voters_outgoing, learners_next, auto_leave)
