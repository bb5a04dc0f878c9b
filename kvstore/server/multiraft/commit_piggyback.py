"""Defers sending the commit index, so that it can travel with the next append or heartbeat.

A separate message would cost each follower an iteration per entry. Clients do not wait for it: the leader answers
writes, and sends the commit index ahead of a follower's ReadIndex reply. It is sent immediately for splits, merge
steps, membership changes and empty entries, which followers must apply promptly, and ahead of an answer to another
node about an etcd keyspace (router/read_since.py).

Invariant: a follower is sent the commit index within DELAY_SECONDS of its group's last commit. While more commits
           follow, appends carry the index. The driver calls `broadcast` every PERIOD_SECONDS while any is pending.
"""

from typing import Final

from kvstore.server.replica.replica import Replica
from raft import Entry, Role

DELAY_SECONDS: Final = 0.25
"""Heartbeats are due every 0.1 s, and two in a row are skipped only if an append was sent between them."""
PERIOD_SECONDS: Final = DELAY_SECONDS / 2

_LEADER = Role.LEADER


class CommitPiggyback:
    """The leaders on a node that have a commit index to send."""

    __slots__ = ("_earlier", "_pending")

    def __init__(self) -> None:
        self._pending: dict[int, Replica] = {}  # by group: leaders that committed since the last broadcast
        self._earlier: dict[int, Replica] = {}  # those that did in the period before

    def __bool__(self) -> bool:
        return bool(self._pending or self._earlier)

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
        """Queue the commit indexes of the groups that have become quiet, and return their replicas."""
        leaders = [replica for group, replica in self._earlier.items() if group not in self._pending]
        self._earlier, self._pending = self._pending, {}
        for replica in leaders:
            replica.raw.tell_commit()
        return leaders


def _can_wait(replica: Replica, committed: list[Entry]) -> bool:
    """Whether the entries are all ordinary writes."""
    for entry in committed:
        if entry.kind or not entry.data:
            return False
    return not replica.proposals.has_admin_command_until(committed[-1].index)
