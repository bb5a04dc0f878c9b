"""Restores the vote of a replica that lost log records.

The replica may have acknowledged the lost entries, so its vote could elect a leader that lacks a committed write. It
neither votes nor campaigns until it has caught up.

Invariant: voting resumes only when a read index requested after the loss is durable and applied here, within the term
           of the request. By then the leader has discarded the old acknowledgements.
"""

import logging

from kvstore.storage.protocol import ReplicaIdentity
from raft import ProposalDropped, RawNode, ReadState

logger = logging.getLogger(__name__)

_CONTEXT = b"heal."
RETRY_TICKS = 10


class Healing:
    """Recovery progress of one replica. Does nothing for a healthy one."""

    __slots__ = ("_asked_term", "_attempt", "_target", "_ticks", "damaged", "healed")

    def __init__(self, identity: ReplicaIdentity) -> None:
        self.damaged = identity.damaged_at > 0
        self.healed = False  # it votes again, and MultiRaft has yet to clear the mark on disk
        self._attempt = 0
        self._asked_term = 0
        self._target = 0
        self._ticks = 0

    def suspend(self, raw: RawNode) -> None:
        """Stop voting, ahead of a new mark on disk."""
        raw.bar()
        self.healed = False  # or MultiRaft would erase that mark

    def on_mark_cleared(self) -> None:
        self.healed = False

    def start(self, raw: RawNode) -> None:
        """Start recovery of a running replica, once its voting suspension is durable."""
        raw.report_loss()
        self.damaged = True
        self._asked_term = self._target = self._ticks = 0

    def tick(self, raw: RawNode) -> None:
        """Request a read index periodically, and resume voting once it is reached."""
        if not self.damaged:
            return
        if (
            self._target
            and self._asked_term == raw.term
            and raw.applied >= self._target  # not just committed: children of replayed splits inherit the bar
            and raw.durable_index >= self._target
        ):
            raw.unbar()
            self.damaged = False
            self.healed = True
            return
        self._ticks -= 1
        if self._ticks <= 0 and raw.leader_id:
            self._ticks = RETRY_TICKS
            self._attempt += 1
            self._asked_term = raw.term
            self._target = 0
            try:
                raw.read_index(_CONTEXT + self._attempt.to_bytes(8, "big"))
            except ProposalDropped:
                self._asked_term = 0

    def on_read_state(self, state: ReadState) -> bool:
        """Return True if the read state belongs to recovery rather than to a client's read."""
        if not state.context.startswith(_CONTEXT):
            return False
        current = state.context == _CONTEXT + self._attempt.to_bytes(8, "big")
        if self.damaged and current and state.term == self._asked_term:
            self._target = max(state.index, 1)
        return True
