"""How two neighbours become one shard again, the same on every replica: who may, and the descriptor of the whole.

The left one, the *target*, takes the right one, the *source*, in. The target keeps its id, its Raft group and its log;
the source is over. So a shard's start never changes as long as it lives, and an id that is over never comes again.

    source   PrepareMerge   it freezes: from this index on its data, sessions, revision, stamp and membership stand
                            still. Requests wait (replica/merges.py). Its replicas must all hold this entry before the
                            next step.
    target   CommitMerge    each replica takes in the source's replica beside it, once that has applied the
                            PrepareMerge. Keys do not carry the shard, so no data moves.
or, when that is not to be,
    target   BarMerge       its epoch moves on: a CommitMerge that still lies somewhere can't be carried out any more
    source   RollbackMerge  it thaws

Invariant: a CommitMerge names the target's epoch, which every split, merge, change of the membership and BarMerge
           raises; so a target that stands in another epoch and does not cover the source's start never takes that
           source in.
Invariant: a frozen shard is a function of its PrepareMerge alone, whatever its log holds behind that (the empty entries
           of new leaders, writes that are refused); so it does not matter at which later index its replicas are taken
           in.
Invariant: both have their replicas on the same nodes, as voters, none of them joint, when the target takes the source
           in; and the source's membership can't have changed since it froze.
Invariant: `version` of the whole is above both versions: whoever covers a key later has a higher version. So a shard
           whose start is covered by another shard of a higher version is over, for ever (`is_over`).
Invariant: the whole remembers whom it has taken in. That it covers the source's start does not tell, since it may have
           been split there again; and that its epoch is another one, neither.
Invariant: a frozen shard takes nothing in and answers no BarMerge: what it is must stand still.
Called by: shard.py; `is_over` by who meets a replica of long ago.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.base.errors import Code
from kvstore.base.ids import DEFAULT_SHARD, SYSTEM_KEYSPACE
from kvstore.base.operations import Failure
from kvstore.base.shards import ReplicaRole, ShardDescriptor, keyspace_prefix
from kvstore.state.command import CommitMerge, PrepareMerge
from kvstore.state.shard_meta import ABSORBED_MAX, Absorbed, Merging
from raft.types import ConfState

MOVED: Final = Failure(int(Code.STALE_ROUTE), "The shard epoch changed after the merge was requested.")
UNSETTLED: Final = Failure(
    int(Code.CONFLICT),
    "The shard has a membership change in progress or a learner; retry the merge when all its replicas are voters.",
)
FROZEN: Final = Failure(int(Code.CONFLICT), "The shard is being merged into its left neighbour.")
APART: Final = Failure(int(Code.CONFLICT), "The two shards do not have their replicas on the same nodes.")
NO_NEIGHBOURS: Final = Failure(int(Code.INVALID), "The two shards are not adjacent in the same keyspace.")
NOT_FROZEN: Final = Failure(int(Code.CONFLICT), "The shard is not frozen by this merge attempt.")


def nodes_of(descriptor: ShardDescriptor) -> frozenset[str]:
    """Where its replicas are (node ids)."""
    return frozenset(place.node for place in descriptor.replicas)


def is_over(shard: ShardDescriptor, newer: ShardDescriptor) -> bool:
    """Whether `newer`, which somebody has applied, shows that the shard has been taken in, perhaps long ago."""
    return newer.id != shard.id and newer.version > shard.version and newer.covers(shard.start)


def joined(ours: tuple[Absorbed, ...], theirs: tuple[Absorbed, ...], newest: Absorbed) -> tuple[Absorbed, ...]:
    """What the whole remembers. Halves of one shard remember the same of the time before."""
    return tuple(sorted({*ours, *theirs, newest})[-ABSORBED_MAX:])


def has_absorbed(absorbed: tuple[Absorbed, ...], source: int, merging: Merging) -> bool | None:
    """Of whoever holds the target's start, whose epoch is another one than the merge was made for: whether the source
    was taken in. None: that is forgotten, if it was."""
    if any(one.shard == source for one in absorbed):
        return True
    forgotten = len(absorbed) == ABSORBED_MAX and absorbed[0].version > merging.target_version
    return None if forgotten else False


def may_have_absorbed(absorbed: tuple[Absorbed, ...], source: ShardDescriptor) -> bool:
    """Whether who remembers this has taken the shard in, as it is here or was later; True if that may be forgotten."""
    forgotten = len(absorbed) == ABSORBED_MAX and absorbed[0].version > source.version
    return forgotten or any(one.shard == source.id for one in absorbed)


def _is_settled(descriptor: ShardDescriptor, conf_state: ConfState) -> bool:
    voters_only = all(place.role == ReplicaRole.VOTER for place in descriptor.replicas)
    return voters_only and not conf_state.voters_outgoing and not conf_state.learners


def refuses_freeze(descriptor: ShardDescriptor, conf_state: ConfState, prepare: PrepareMerge) -> Failure | None:
    """Why the source does not freeze; what can be known of the target without looking at it is looked at as well."""
    if (prepare.version, prepare.conf) != (descriptor.version, descriptor.conf):
        return MOVED
    if descriptor.keyspace == SYSTEM_KEYSPACE or prepare.target < DEFAULT_SHARD or prepare.target == descriptor.id:
        return NO_NEIGHBOURS
    if not keyspace_prefix(descriptor.keyspace) <= prepare.target_start < descriptor.start:
        return NO_NEIGHBOURS
    return None if _is_settled(descriptor, conf_state) else UNSETTLED


def merged(descriptor: ShardDescriptor, conf_state: ConfState, commit: CommitMerge) -> ShardDescriptor | Failure:
    """The whole, or why the target takes nothing in."""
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
