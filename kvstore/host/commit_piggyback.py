"""Commit indexes that a leader tells its followers some time later, along with the next append or heartbeat.

To tell it by itself costs a message to each follower, and a turn of its loop for the group, for each entry; under load
the next append to the same follower is near and tells it as well, and else the next heartbeat. Nobody waits for a
follower to hear of it: a write is answered by the leader, and who reads from a follower asks the leader for an index
first, which the core has the commit index go before. Where somebody does wait (a split whose other replicas are to be
born, a merge, a change of the membership, the first entry of a term) it is told at once.

Invariant: a follower that has the entry is told within DELAY_SECONDS, by an append, a heartbeat or alone.
Called by: host_core; host_driver, which has the timer. Pure.
"""

from __future__ import annotations

from typing import Final

from kvstore.replica.replica import Replica
from raft import Entry, Role

DELAY_SECONDS: Final = 0.25
"""Heartbeats come each 0.1 s, and two of them are not spared one after the other unless an append came between."""


class CommitPiggyback:
    """Of all groups of a node."""

    __slots__ = ("_pending",)

    def __init__(self) -> None:
        self._pending: dict[int, Replica] = {}  # leaders that have committed something since, by group

    def __bool__(self) -> bool:
        return bool(self._pending)

    def on_committed(self, replica: Replica, committed: list[Entry]) -> bool:
        """These are about to be applied. True when the followers are to be told at once."""
        raw = replica.raw
        if raw.role is not Role.LEADER:
            return False
        if not _can_wait(replica, committed):
            raw.tell_commit()
            return True
        self._pending[replica.group] = replica
        return False

    def broadcast(self) -> list[Replica]:
        """It is time: those that have something to do by that."""
        leaders = list(self._pending.values())
        self._pending.clear()
        for replica in leaders:
            replica.raw.tell_commit()
        return leaders


def _can_wait(replica: Replica, committed: list[Entry]) -> bool:
    """Whether nobody is in a hurry to have these entries applied on the other replicas."""
    for entry in committed:
        if entry.kind or not entry.data:
            return False
    return not replica.proposals.has_admin_command_until(committed[-1].index)
