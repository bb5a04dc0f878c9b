"""Measures which replicas follow their leader, for the verdict (base/verdict).

One rule covers every cause. At each look, about a second apart:

    a replica is in step         if it knows a leader, has applied an entry of that leader's term, and has applied
                                 all that it knew to be committed at the look before
    its leader sees it in step   if it answers, and has stored all that the leader's log had at the look before

A voter that has been out of step for PATIENCE_MS does not follow. Elections, splits and bursts of writes take less. A
learner is expected to be behind, and a group that hibernates stays in step without a message.

Invariant: only being in step ends the count, so neither a new term nor a restart makes a replica seem to follow.
Called by: admin/monitoring/observation (look), admin/monitoring/status.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvstore.base.documents.status import Pace, Peer
from kvstore.base.shards import ReplicaRole
from kvstore.server.replica.condition import Condition
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.replica import Replica
from raft import NO_REPLICA, ProgressState

PATIENCE_MS = 3_000


@dataclass(slots=True)
class _Marks:
    """One replica's (commit index, last index) at the last two looks."""

    due: tuple[int, int] = (0, 0)
    latest: tuple[int, int] = (0, 0)
    deadlines_ms: dict[int, int] = field(default_factory=dict)  # of the members that are out of step, by replica id
    is_resting: bool = False  # it hibernated with everyone in step


class LagMonitor:
    def __init__(self, replicas: Mapping[int, Replica], environment: Environment) -> None:
        """`replicas` is the node's table, by group."""
        self._replicas = replicas
        self._environment = environment
        self._marks: dict[int, _Marks] = {}
        self._has_looked = False

    def look(self) -> None:
        """Call this every second. What is out of step when the node starts has never followed, and gets no patience."""
        patience_ms = int(PATIENCE_MS * self._environment.config.timeout_scale) if self._has_looked else 0
        deadline_ms = self._environment.clock.boot_ms() + patience_ms
        before, self._marks, self._has_looked = self._marks, {}, True
        for group, replica in self._replicas.items():
            marks = self._marks[group] = before.get(group) or _Marks()
            raw = replica.raw
            latest = raw.commit, raw.last_index
            if marks.is_resting and raw.asleep and latest == marks.latest:
                continue
            marks.due, marks.latest = marks.latest, latest
            not_following = _out_of_step(replica, marks)
            marks.deadlines_ms = {member: marks.deadlines_ms.get(member, deadline_ms) for member in not_following}
            marks.is_resting = raw.asleep and not not_following and marks.due == latest

    def not_following(self, replica: Replica) -> dict[int, Pace]:
        """The members that do not follow, by replica id: the replica itself, and its peers if it leads."""
        if not self._has_looked:
            self.look()
        marks = self._marks.get(replica.group)
        if marks is None or not marks.deadlines_ms:
            return {}
        now_ms = self._environment.clock.boot_ms()
        overdue = [member for member, deadline_ms in marks.deadlines_ms.items() if deadline_ms <= now_ms]
        return {member: pace for member, pace in _out_of_step(replica, marks).items() if member in overdue}

    def shards_not_following(self) -> list[int]:
        """Those whose local replica does not follow, by its own account."""
        return [
            group
            for group, replica in self._replicas.items()
            if replica.condition is not Condition.SOUND
            or replica.healing.damaged
            or replica.replica_id in self.not_following(replica)
        ]

    def peers(self, leader: Replica, not_following: Mapping[int, Pace]) -> list[Peer]:
        return [
            {
                "node": self._environment.name_of(one.node),
                "node_id": one.node,
                "replica_id": one.replica_id,
                "voter": one.role == ReplicaRole.VOTER,
                "pace": not_following.get(one.replica_id, Pace.FOLLOWING).value,
            }
            for one in (leader.state.descriptor.replicas if leader.state else ())
            if one.replica_id != leader.replica_id
        ]


def _out_of_step(replica: Replica, marks: _Marks) -> dict[int, Pace]:
    raw, state = replica.raw, replica.state
    commit, last_index = marks.due
    found: dict[int, Pace] = {}
    if state is None:  # it awaits its first snapshot, so only the leader knows whether it is a voter
        return found
    is_current = raw.leader_id != NO_REPLICA and state.applied_term == raw.term and state.applied_index >= commit
    if not is_current and replica.replica_id not in raw.conf_state.learners:
        found[replica.replica_id] = Pace.BEHIND
    if replica.is_leader:
        silent = [peer for peer, progress in raw.ailing_peers if progress != ProgressState.SNAPSHOT]
        for peer in raw.voter_peers:
            if peer in silent:
                found[peer] = Pace.SILENT
            elif not raw.has_stored(peer, min(last_index, raw.last_index)):  # the mark may be from before it led
                found[peer] = Pace.BEHIND
    return found
