"""Validates merges and computes the merged descriptor, identically on every replica.

The left shard (*target*) absorbs the right one (*source*) and keeps its own id, Raft group and log. A shard's start key
therefore never changes. The source's id is never reused.

    source   PrepareMerge   freezes data, sessions, revision, timestamp and membership; requests wait.
                            All source replicas must hold this entry before the next step.
    target   CommitMerge    each replica absorbs the local source once that has applied PrepareMerge; no data moves

To abort:

    target   BarMerge       advances the shard epoch, which invalidates any pending CommitMerge
    source   RollbackMerge  unfreezes

Invariant: CommitMerge names the target's epoch, which every split, merge, membership change and BarMerge raises. A
           target in another epoch can no longer apply it.
Invariant: a frozen shard's state is fixed by PrepareMerge. Later entries (no-ops, rejected writes) do not change it, so
           its replicas can be absorbed at any later index.
Invariant: at the merge, both shards have only voters, on the same nodes, and neither configuration is joint.
Invariant: the merged version exceeds both old versions. A shard is permanently obsolete once another shard with a
           higher version covers its start key (`is_over`).
Invariant: the target records absorbed ids. Its range and epoch cannot show whether a merge happened, since it may have
           split again.
Invariant: a frozen shard rejects CommitMerge and BarMerge.
"""

from typing import Final

import msgspec

from kvstore.base.errors import Code
from kvstore.base.ids import DEFAULT_SHARD, SYSTEM_KEYSPACE
from kvstore.base.shards import ReplicaRole, ShardDescriptor, keyspace_prefix
from kvstore.operations import Failure
from kvstore.server.state.command import CommitMerge, PrepareMerge
from kvstore.server.state.shard_meta import ABSORBED_MAX, Absorbed, Merging
from raft.types import ConfState

MOVED: Final = Failure(int(Code.STALE_ROUTE), "The shard epoch changed after the merge was requested.")
UNSETTLED: Final = Failure(
    int(Code.CONFLICT),
    "The shard has a membership change in progress or a learner; retry the merge when all its replicas are voters.",
)
BUSY: Final = Failure(int(Code.OVERLOADED), "The shard has too many transactions in progress to merge.")
"""Keeps repeated merges from growing the shard's metadata without bound."""
FROZEN: Final = Failure(int(Code.CONFLICT), "The shard is being merged into its left neighbour.")
APART: Final = Failure(int(Code.CONFLICT), "The two shards do not have their replicas on the same nodes.")
NO_NEIGHBOURS: Final = Failure(int(Code.INVALID), "The two shards are not adjacent in the same keyspace.")
NOT_FROZEN: Final = Failure(int(Code.CONFLICT), "The shard is not frozen by this merge attempt.")


def nodes_of(descriptor: ShardDescriptor) -> frozenset[str]:
    """The ids of the nodes that host the shard's replicas."""
    return frozenset(place.node for place in descriptor.replicas)


def is_over(shard: ShardDescriptor, newer: ShardDescriptor) -> bool:
    """Whether the applied descriptor `newer` proves that the shard was absorbed at some point."""
    return newer.id != shard.id and newer.version > shard.version and newer.covers(shard.start)


def joined(ours: tuple[Absorbed, ...], theirs: tuple[Absorbed, ...], newest: Absorbed) -> tuple[Absorbed, ...]:
    """Combine two merge histories. Halves of one shard share the records from before their split."""
    return tuple(sorted({*ours, *theirs, newest})[-ABSORBED_MAX:])


def has_absorbed(absorbed: tuple[Absorbed, ...], source: int, merging: Merging) -> bool | None:
    """Whether the source was absorbed, or None if the record may have been evicted.

    Ask the shard that owns the target's start key, once its epoch differs from the one the merge named.
    """
    if any(one.shard == source for one in absorbed):
        return True
    forgotten = len(absorbed) == ABSORBED_MAX and absorbed[0].version > merging.target_version
    return None if forgotten else False


def may_have_absorbed(absorbed: tuple[Absorbed, ...], source: ShardDescriptor) -> bool:
    """Whether the history shows a merge of the shard at this or a later version, or may have evicted one."""
    forgotten = len(absorbed) == ABSORBED_MAX and absorbed[0].version > source.version
    return forgotten or any(one.shard == source.id for one in absorbed)


def _is_settled(descriptor: ShardDescriptor, conf_state: ConfState) -> bool:
    voters_only = all(place.role == ReplicaRole.VOTER for place in descriptor.replicas)
    return voters_only and not conf_state.voters_outgoing and not conf_state.learners


def refuses_freeze(descriptor: ShardDescriptor, conf_state: ConfState, prepare: PrepareMerge) -> Failure | None:
    """The reason the source cannot freeze, if any. Includes the target checks that need no target state."""
    if (prepare.version, prepare.conf) != (descriptor.version, descriptor.conf):
        return MOVED
    if descriptor.keyspace == SYSTEM_KEYSPACE or prepare.target < DEFAULT_SHARD or prepare.target == descriptor.id:
        return NO_NEIGHBOURS
    if not keyspace_prefix(descriptor.keyspace) <= prepare.target_start < descriptor.start:
        return NO_NEIGHBOURS
    return None if _is_settled(descriptor, conf_state) else UNSETTLED


def merged(descriptor: ShardDescriptor, conf_state: ConfState, commit: CommitMerge) -> ShardDescriptor | Failure:
    """Return the merged descriptor, or the reason the target rejects the merge."""
    source = commit.source
    if (commit.version, commit.conf) != (descriptor.version, descriptor.conf):
        return MOVED
    if source.keyspace != descriptor.keyspace or source.start != descriptor.end or source.id == descriptor.id:
        return NO_NEIGHBOURS
    if not _is_settled(descriptor, conf_state):
        return UNSETTLED
    if nodes_of(source) != nodes_of(descriptor):
        return APART
    version = max(descriptor.version, source.version) + 1
    return msgspec.structs.replace(descriptor, end=source.end, version=version)
