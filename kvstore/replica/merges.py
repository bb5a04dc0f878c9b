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
from typing import TYPE_CHECKING

from kvstore.base.errors import Code
from kvstore.base.operations import Failure
from kvstore.replica import admin_command as reshape
from kvstore.replica.part import Part
from kvstore.replica.proposals import ProposedEntry
from kvstore.replica.requests import AdminRequest, ReplyTo
from kvstore.state.command import BarMerge, CommitMerge, PrepareMerge, RollbackMerge
from kvstore.state.merge import FROZEN, MOVED, refuses_freeze
from kvstore.state.shard import ShardState
from raft import Entry

if TYPE_CHECKING:
    from kvstore.replica.replica import Replica

logger = logging.getLogger(__name__)

MergeStep = PrepareMerge | CommitMerge | RollbackMerge | BarMerge


class Merges(Part):
    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._freezing: AdminRequest | None = None  # a PrepareMerge that is on its way here

    @property
    def is_frozen(self) -> bool:
        state = self._replica.state
        return state is not None and state.merging is not None

    @property
    def holds_requests(self) -> bool:
        """Whether nothing is proposed and no read is served now."""
        if self._freezing is not None and not self._replica.proposals.has(self._freezing):
            self._freezing = None  # applied or given up; that nobody waits for its answer any more is not enough
        return self._freezing is not None or self.is_frozen

    def stage(self, step: MergeStep, *, timeout_ms: int, reply: ReplyTo) -> AdminRequest | None:
        """Queue a step of a merge, or refuse it definitely at once."""
        replica = self._replica
        state = replica.state
        refused = self._refusal(state, step) if state is not None else None
        request = reshape.stage(replica, step, refused, timeout_ms=timeout_ms, reply=reply)
        if request is not None and isinstance(step, PrepareMerge):
            self._freezing = request
        return request

    def _refusal(self, state: ShardState, step: MergeStep) -> Failure | None:
        match step:
            case PrepareMerge():
                if self.holds_requests:
                    return FROZEN
                return refuses_freeze(state.descriptor, state.conf_state, step)
            case CommitMerge():
                return state.refuses_merge(step)
            case BarMerge():
                return FROZEN if self.is_frozen else None
            case RollbackMerge():
                return None

    def apply(self, entry: Entry, stamp: int, step: MergeStep, own: ProposedEntry | None) -> bool:
        """False: the neighbour that is to be taken in has not come so far here; nothing was applied."""
        replica = self._replica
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
                taken: Replica | None = None
                if state.refuses_merge(step) is None:
                    taken = replica.environment.hand_over(replica, step, index)
                    if taken is None:
                        return False
                outcome = state.apply_commit_merge(index, term, stamp, step, taken.state if taken is not None else None)
                if taken is not None:
                    taken.merges.on_taken_in(replica)
        replica.stamps.on_applied(state.stamp, replica.environment.clock.boot_ms())
        said = "refused" if outcome is not None else "done"
        logger.info("group %d: %s at %d is %s", replica.group, type(step).__name__, index, said)
        reshape.answer(own, state.stamp, index if outcome is None else outcome)
        return True

    def on_taken_in(self, target: Replica) -> None:
        """This replica is over, and has been taken out of the host. Whoever waits here is to ask the target."""
        replica = self._replica
        replica.state = None
        route = target.route()
        routes = () if route is None else (route,)
        replica.proposals.refuse_all(Code.STALE_ROUTE, MOVED.message, routes)
        replica.reads.refuse_all(Code.STALE_ROUTE, MOVED.message, routes)
        replica.environment.metrics.merges += 1
