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
from typing import TYPE_CHECKING

from kvstore.base.operations import Failure
from kvstore.base.shards import ReplicaRole, Route, ShardDescriptor
from kvstore.replica import admin_command as reshape
from kvstore.replica.environment import PendingChild
from kvstore.replica.key_sample import KeySample
from kvstore.replica.part import Part
from kvstore.replica.proposals import ProposedEntry
from kvstore.replica.refusals import refuse_route
from kvstore.replica.requests import AdminRequest, ReplyTo
from kvstore.replica.routes import route_of
from kvstore.state.command import Split
from kvstore.state.merge import FROZEN
from kvstore.state.shard import ShardState
from kvstore.state.shard_meta import CHILD_FIRST_TERM
from kvstore.state.split import divide
from raft import Entry

if TYPE_CHECKING:
    from kvstore.replica.replica import Replica

logger = logging.getLogger(__name__)


class Splits(Part):
    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self.key_sample = KeySample()
        self._whole_version = 0  # the epoch's version in which no cut was found; 0 = none is known
        self._heir: ShardDescriptor | None = None  # of the last split, as it was born
        self._leads_heir = False  # from here, from its first moment on

    @property
    def is_indivisible(self) -> bool:
        """Whether all that the shard holds was one key, or one key group, when a cut was last looked for here: it can
        grow beyond every bound, and people should know."""
        state = self._replica.state
        return state is not None and state.descriptor.version == self._whole_version

    def note_search(self, version: int, *, found: bool) -> None:
        """A cut in the middle was looked for, in this epoch."""
        self._whole_version = 0 if found else version

    def note_writes(self, entry: ProposedEntry) -> None:
        """They are applied."""
        if self.key_sample.is_due(entry.operations):
            self.key_sample.take(request.write.operations for request in entry.requests)

    def stage(self, split: Split, *, timeout_ms: int, reply: ReplyTo) -> AdminRequest | None:
        """Queue a split, or refuse it definitely at once."""
        replica = self._replica
        state = replica.state
        refused: Failure | None = None
        if state is not None:
            halves = divide(state.descriptor, state.conf_state, split)
            refused = FROZEN if replica.merges.holds_requests else halves if isinstance(halves, Failure) else None
        return reshape.stage(replica, split, refused, timeout_ms=timeout_ms, reply=reply)

    def apply(self, entry: Entry, stamp: int, split: Split, own: ProposedEntry | None) -> None:
        """The host makes the child in this very turn (`Environment.births`)."""
        replica = self._replica
        state, environment = replica.state, replica.environment
        assert state is not None
        outcome = state.apply_split(entry.index, entry.term, stamp, split)
        replica.stamps.on_applied(state.stamp, environment.clock.boot_ms())
        if isinstance(outcome, ShardState):
            leads = own is not None and self._inherits(entry, own, outcome.descriptor)
            environment.births.append(PendingChild(replica, outcome, entry.index, leads=leads))
            self._heir, self._leads_heir = outcome.descriptor, leads
            environment.metrics.splits += 1
            logger.info("group %d: split at %r; the right half is shard %d", replica.group, split.key, split.child)
        reshape.answer(own, state.stamp, outcome if isinstance(outcome, Failure) else split.child)
        if isinstance(outcome, ShardState):
            self._refuse_overtaken(state)

    def _inherits(self, entry: Entry, own: ProposedEntry, child: ShardDescriptor) -> bool:
        """Whether the child is led from here, from its first moment on."""
        replica = self._replica
        place = child.replica_on(replica.environment.node)
        among_equals = all(isinstance(request, AdminRequest) and request.among_equals for request in own.requests)
        is_voter = place is not None and place.role == ReplicaRole.VOTER
        return among_equals and is_voter and replica.is_leader and replica.raw.term == entry.term

    def _refuse_overtaken(self, state: ShardState) -> None:
        """Writes behind the split, or on their way there, were made for the epoch before it: they will do nothing, and
        their callers need not wait for the disk to hear where to go. As many as this turn has time for; and none of
        which a part was done before, by an earlier attempt, and will be answered."""
        replica = self._replica
        for request in replica.proposals.waiting():
            if not replica.environment.may_apply():
                break
            write, operations = request.write.write, request.write.operations
            assert write.version < state.descriptor.version
            if not state.knows_any(write.session, [operation.seq for operation in operations]):
                request.answer(refuse_route(replica, request.frame_id, operations))

    def child_route(self) -> Route | None:
        """The other half's, while this one is as the split has left it: for who is refused because of it in this very
        turn, before the host has made the child."""
        state, heir = self._replica.state, self._heir
        if state is None or heir is None or heir.version != state.descriptor.version:
            return None
        environment = self._replica.environment
        leader = environment.address_of(environment.node) if self._leads_heir else None
        return route_of(heir, leader, CHILD_FIRST_TERM, environment)
