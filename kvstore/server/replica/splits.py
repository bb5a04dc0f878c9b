"""Applies a split to the parent replica. MultiRaft then creates the child replica (multiraft/split_apply).

The child needs no election: the node that proposed the split leads the child's first term, provided that it still leads
the parent in the same term when it applies the split.

Invariant: at most one child replica starts as leader, and only once. The entry's term has one leader, which recognizes
           its proposal only from memory, so a replay after a restart never claims the term again.
Invariant: no child replica campaigns for the first term, because all of them start in it.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.base.shards import ReplicaRole, ShardDescriptor
from kvstore.operations import Failure
from kvstore.server.replica import admin_command
from kvstore.server.replica.countdown import Countdown
from kvstore.server.replica.lease_clock import LeaseClock
from kvstore.server.replica.proposals import ProposedEntry
from kvstore.server.replica.replica import Replica
from kvstore.server.state.command import Split
from kvstore.server.state.shard import ShardState
from raft import Entry

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PendingChild:
    """An applied split whose child replica MultiRaft creates in the same iteration (multiraft/split_apply)."""

    parent: Replica
    state: ShardState  # the child's
    countdown: Countdown
    lease_clock: LeaseClock
    index: int  # of the split in the parent's log
    leads: bool  # the local replica leads the child's first term without an election


def may_split(state: ShardState) -> bool:
    """An etcd keyspace stays one shard, which gives its revisions a total order."""
    return state.settings is None or not state.settings.etcd


def apply_split(
    replica: Replica,
    entry: Entry,
    stamp: int,
    split: Split,
    own: ProposedEntry | None,
    children: list[PendingChild],
    has_time: Callable[[], bool],
) -> None:
    """Apply the split and, if it succeeds, append the new shard to `children`."""
    state, environment = replica.state, replica.environment
    assert state is not None
    outcome = state.apply_split(entry.index, entry.term, stamp, split)
    replica.stamps.on_applied(state.stamp, environment.clock.boot_ms(), state.corrected.stamp)
    if isinstance(outcome, Failure):
        admin_command.answer(own, state.stamp, outcome)
        return
    leads = own is not None and _inherits(replica, entry, outcome.descriptor)
    countdown = replica.countdown.split(split.key, outcome.timers)
    lease_clock = replica.lease_clock.split(split.key, outcome)
    children.append(PendingChild(replica, outcome, countdown, lease_clock, entry.index, leads=leads))
    replica.splits.note_child(outcome.descriptor, leads=leads)
    environment.metrics.splits += 1
    logger.info("group %d: split; the right half is shard %d", replica.group, split.child)
    admin_command.answer(own, state.stamp, split.child)
    _refuse_overtaken(replica, state, has_time)


def _inherits(replica: Replica, entry: Entry, child: ShardDescriptor) -> bool:
    """Whether the local child replica starts as leader."""
    place = child.replica_on(replica.environment.node)
    is_voter = place is not None and place.role == ReplicaRole.VOTER
    return is_voter and replica.is_leader and replica.raw.term == entry.term


def _refuse_overtaken(replica: Replica, state: ShardState, has_time: Callable[[], bool]) -> None:
    """Redirect writes queued after the split without waiting for their commit: their stale epoch makes them no-ops.
    Stop when the apply budget runs out, and skip retries that have stored results."""
    for request in replica.proposals.waiting():
        if not has_time():
            break
        write, operations = request.write.write, request.write.operations
        assert write.version < state.descriptor.version
        if not state.knows_any(write, [operation.seq for operation in operations]):
            request.answer(replica.refuse_route(request.frame_id, operations))
