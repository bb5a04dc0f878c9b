"""The merges of one replica: it is frozen and waits for its neighbour, or takes its neighbour in.

Requests that come while the shard freezes, or is frozen, wait: writes stay staged, reads begin no round. When the shard
is taken in they are refused with the route of the whole, when it thaws they go on; their deadlines hold all the while.

Invariant: nothing but a RollbackMerge is proposed by a leader that is frozen, or has proposed to freeze.
Invariant: what a frozen shard's log holds behind its PrepareMerge is not carried out, so when the shard has been taken
           in, every write that waits for an entry there is refused, and definitely so.
Called by: replica; the host hands the neighbour over (absorptions).   Read first: kvstore/state/merge.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvstore.base.errors import Code
from kvstore.base.operations import Failure
from kvstore.replica import admin_command
from kvstore.replica.proposals import ProposedEntry
from kvstore.replica.replica import Replica
from kvstore.state.command import (
    BarMerge,
    CommitMerge,
    PrepareMerge,
    RollbackMerge,
)
from kvstore.state.merge import MOVED
from raft import Entry

logger = logging.getLogger(__name__)

MergeStep = PrepareMerge | CommitMerge | RollbackMerge | BarMerge
HandOver = Callable[[Replica, CommitMerge, int], Replica | None]
"""(target, its CommitMerge, that entry's index) -> the source replica, removed from the host; None if not ready."""


def apply_merge_step(
    replica: Replica, entry: Entry, stamp: int, step: MergeStep, own: ProposedEntry | None, hand_over: HandOver
) -> bool:
    """False: the neighbour that is to be taken in has not come so far here; nothing was applied."""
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
            outcome = state.apply_commit_merge(index, term, stamp, step, source.state if source is not None else None)
            if source is not None:
                _retire_source(source, replica)
    replica.stamps.on_applied(state.stamp, replica.environment.clock.boot_ms())
    result = "refused" if outcome is not None else "done"
    logger.info("group %d: %s at %d is %s", replica.group, type(step).__name__, index, result)
    admin_command.answer(own, state.stamp, index if outcome is None else outcome)
    return True


def _retire_source(replica: Replica, target: Replica) -> None:
    """This replica is over, and has been taken out of the host. Whoever waits here is to ask the target."""
    replica.state = None
    route = target.route()
    routes = () if route is None else (route,)
    replica.proposals.refuse_all(Code.STALE_ROUTE, MOVED.message, routes)
    replica.reads.refuse_all(Code.STALE_ROUTE, MOVED.message, routes)
    replica.environment.metrics.merges += 1
