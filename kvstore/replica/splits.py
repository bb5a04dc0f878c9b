"""The splits of one replica: what tells where to cut, wishes on their way into the log, what is applied, the last heir.

The child needs no election. Its first term belongs to the replica beside the one that has proposed the split, if that
one leads the parent when it applies it.

Invariant: of a child's replicas one at most begins as its leader, and once. An entry has one term, which has one leader
           in the parent's group; that leader knows its own proposals by what is in its memory, and applies each once. A
           restart forgets them, so what was said as a leader before it is never contradicted.
Invariant: no replica of such a child campaigns for its first term: all begin with that one, if they run this version.
Called by: replica; the host makes the children (births).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from kvstore.base.operations import Failure
from kvstore.base.shards import ReplicaRole, ShardDescriptor
from kvstore.replica import admin_command
from kvstore.replica.proposals import ProposedEntry
from kvstore.replica.replica import Replica
from kvstore.replica.requests import AdminRequest
from kvstore.state.command import (
    Split,
)
from kvstore.state.shard import ShardState
from raft import Entry

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PendingChild:
    """A split that a replica has just applied: the host makes the child in the same turn (births)."""

    parent: Replica
    state: ShardState  # the child's
    index: int  # of the split in the parent's log
    leads: bool  # the split has left the child's first term to the replica on this node


def apply_split(
    replica: Replica, entry: Entry, stamp: int, split: Split, own: ProposedEntry | None, children: list[PendingChild]
) -> None:
    """The host makes the child in this very turn (`Environment.births`)."""
    state, environment = replica.state, replica.environment
    assert state is not None
    outcome = state.apply_split(entry.index, entry.term, stamp, split)
    replica.stamps.on_applied(state.stamp, environment.clock.boot_ms())
    if isinstance(outcome, Failure):
        admin_command.answer(own, state.stamp, outcome)
        return
    leads = own is not None and _inherits(replica, entry, own, outcome.descriptor)
    children.append(PendingChild(replica, outcome, entry.index, leads=leads))
    replica.splits.note_child(outcome.descriptor, leads=leads)
    environment.metrics.splits += 1
    logger.info("group %d: split at %r; the right half is shard %d", replica.group, split.key, split.child)
    admin_command.answer(own, state.stamp, split.child)
    _refuse_overtaken(replica, state)


def _inherits(replica: Replica, entry: Entry, own: ProposedEntry, child: ShardDescriptor) -> bool:
    """Whether the child is led from here, from its first moment on."""
    place = child.replica_on(replica.environment.node)
    child_may_inherit = all(isinstance(request, AdminRequest) and request.child_may_inherit for request in own.requests)
    is_voter = place is not None and place.role == ReplicaRole.VOTER
    return child_may_inherit and is_voter and replica.is_leader and replica.raw.term == entry.term


def _refuse_overtaken(replica: Replica, state: ShardState) -> None:
    """Writes behind the split, or on their way there, were made for the epoch before it: they will do nothing, and
    their callers need not wait for the disk to hear where to go. As many as this turn has time for; and none of
    which a part was done before, by an earlier attempt, and will be answered."""
    for request in replica.proposals.waiting():
        if not replica.environment.may_apply():
            break
        write, operations = request.write.write, request.write.operations
        assert write.version < state.descriptor.version
        if not state.knows_any(write.session, [operation.seq for operation in operations]):
            request.answer(replica.refuse_route(request.frame_id, operations))
