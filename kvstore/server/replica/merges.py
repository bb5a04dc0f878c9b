"""Applies merge steps to the source or target replica. Read kvstore/server/state/merge first.

While the source is freezing or frozen, writes stay staged and reads start no round; deadlines still apply. A commit
refuses these requests with the merged shard's route. A rollback lets them continue.

Invariant: a leader that is frozen, or has proposed to freeze, proposes nothing but RollbackMerge.
Invariant: writes that follow PrepareMerge in a frozen shard's log are not executed, so after the merge all pending
           writes can be refused definitely.
"""

import logging
from collections.abc import Callable

from kvstore.operations import Failure
from kvstore.server.replica import admin_command
from kvstore.server.replica.proposals import ProposedEntry
from kvstore.server.replica.replica import Replica
from kvstore.server.state.command import BarMerge, CommitMerge, PrepareMerge, RollbackMerge
from raft import Entry

logger = logging.getLogger(__name__)

MergeStep = PrepareMerge | CommitMerge | RollbackMerge | BarMerge
HandOver = Callable[[Replica, CommitMerge, int], Replica | None]
"""(target, its CommitMerge, that entry's index) -> the source replica, removed from the core; None if not ready."""


def apply_merge_step(
    replica: Replica, entry: Entry, stamp: int, step: MergeStep, own: ProposedEntry | None, hand_over: HandOver
) -> bool:
    """Return False, with nothing applied, if the local source replica is not ready yet."""
    state = replica.state
    assert state is not None
    index, term = entry.index, entry.term
    outcome: Failure | None
    match step:
        case PrepareMerge():
            outcome = state.apply_prepare_merge(index, term, stamp, step)
        case RollbackMerge():
            outcome = state.apply_rollback_merge(index, term, stamp, step)
        case BarMerge():
            outcome = state.apply_bar_merge(index, term, stamp, step)
        case CommitMerge():
            source: Replica | None = None
            if state.refuses_merge(step) is None:
                source = hand_over(replica, step, index)
                if source is None:
                    return False
                if source.countdown.lacks_downtime:  # it may have been frozen ever since, and so had no checkpoint
                    source.countdown.count_downtime(stamp)
            epochs = {state.site_epoch, source.state.site_epoch if source and source.state else state.site_epoch}
            outcome = state.apply_commit_merge(index, term, stamp, step, source.state if source is not None else None)
            if source is not None:
                replica.countdown.absorb(step.source.start, source.countdown)
                replica.lease_clock.absorb(step.source.start, source.lease_clock)
                if len(epochs) > 1:  # one half was still passive
                    replica.count_anew(state)
                if len(epochs) > 1 or source.countdown.has_backlog:
                    replica.note_backlog()
                source.on_merged(replica)
    replica.stamps.on_applied(state.stamp, replica.environment.clock.boot_ms(), state.corrected.stamp)
    result = "refused" if outcome is not None else "done"
    logger.info("group %d: %s at index %d: %s", replica.group, type(step).__name__, index, result)
    admin_command.answer(own, state.stamp, index if outcome is None else outcome)
    return True
