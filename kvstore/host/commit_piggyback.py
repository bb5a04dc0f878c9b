"""Defers sending the commit index, so that it can travel with the next append or heartbeat.

A separate message would cost each follower an iteration per entry. Clients do not wait for it: the leader answers
writes, and sends the commit index ahead of a follower's ReadIndex reply. It is sent immediately for splits, merge
steps, membership changes and empty entries, which followers must apply promptly.

Invariant: a follower that has an entry is sent its commit index within DELAY_SECONDS. The driver owns the timer.
"""

from __future__ import annotations

from typing import Final

from kvstore.replica.replica import Replica
from raft import Entry, Role

DELAY_SECONDS: Final = 0.25
"""Heartbeats are due every 0.1 s, and two in a row are skipped only if an append was sent between them."""

_LEADER = Role.LEADER


class CommitPiggyback:
    """The leaders on a node that have a commit index to send."""

    __slots__ = ("_pending",)

    def __init__(self) -> None:
        self._pending: dict[int, Replica] = {}  # by group: leaders that committed since the last broadcast

    def __bool__(self) -> bool:
        return bool(self._pending)

    def on_committed(self, replica: Replica, committed: list[Entry]) -> bool:
        """Call before applying the entries. Return True if a broadcast was queued immediately."""
        raw = replica.raw
        if raw.role is not _LEADER:
            return False
        if not _can_wait(replica, committed):
            raw.tell_commit()
            return True
        self._pending[replica.group] = replica
        return False

    def broadcast(self) -> list[Replica]:
        """Queue all deferred commit indexes, and return the replicas that may now have messages to send."""
        leaders = list(self._pending.values())
        self._pending.clear()
        for replica in leaders:
            replica.raw.tell_commit()
        return leaders


def _can_wait(replica: Replica, committed: list[Entry]) -> bool:
    """Whether the entries are all ordinary writes."""
    for entry in committed:
        if entry.kind or not entry.data:
            return False
    return not replica.proposals.has_admin_command_until(committed[-1].index)
