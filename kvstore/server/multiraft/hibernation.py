"""Decides when idle groups hibernate and when they wake. See docs/internals/architecture.md and raft/hibernation.py.

Hibernating replicas are not ticked. MultiRaft checks each peer node once per tick (liveness.py), and scans its replicas
only when a node's status changes:

    follower   leader's node crashed or restarted   campaign early (core.py)
               leader's node is silent              campaign within an election timeout
    leader     no quorum of live nodes              wake, and step down by CheckQuorum
               a member's node returns              wake, and catch that member up
    stopped    it led, or needs a rebuild           keep waking the other members

Members on dead nodes are not asked to hibernate, so they keep no group awake. If such a member is only partitioned, it
campaigns, and its messages wake every replica that they reach.

Invariant: a replica outside `awake` needs no ticks. It is a hibernating follower with a live leader node, a hibernating
           leader with a live quorum, stopped and no witness, or installing a snapshot.
Invariant: a tick starts a bounded number of hibernations and queued wake-ups.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvstore.server.multiraft.liveness import Liveness, PeerEvent
from kvstore.server.replica.replica import Replica
from raft import NO_REPLICA, Message, Role

SLEEP_AFTER_TIMEOUTS = 3
"""Idle election timeouts before hibernation. Hibernating and waking together cost about three heartbeats."""
CROWD = 100
SLEEP_IN_CROWD_TICKS = 4
"""Idle ticks before hibernation when more than CROWD groups are awake. After a start or a node failure, the heartbeats
of a thousand groups would use the CPU that elections need."""
CHECK_TICKS = 4
"""Ticks between idleness checks of a leader: 0.2 s by default."""
SLEEPS_PER_TICK = 50
WAKES_PER_TICK = 50
WAKES_IN_CROWD_PER_TICK = 10
"""A wake-up costs about 0.1 ms on every node, so a burst would delay requests. Above CROWD, groups are woken no faster
than they can hibernate again."""


@dataclass(slots=True)
class _Idle:
    """A leader's last observed activity counters, and the tick since which they are unchanged."""

    seen: tuple[int, int, int]
    since: int


class Hibernation:
    """The awake and the sleeping groups of one node."""

    def __init__(self, replicas: dict[int, Replica], liveness: Liveness, *, election_ticks: int) -> None:
        """`replicas` is the node's table, by group. It is not modified here."""
        self.awake: dict[int, Replica] = {}  # replicas that are ticked, by group
        self.calls: list[tuple[Replica, Message]] = []  # unsent wake-up messages of stopped replicas
        self._replicas = replicas
        self._liveness = liveness
        self._election_ticks = election_ticks
        self._idle: dict[int, _Idle] = {}  # leaders that are awake, by group
        self._to_wake: dict[int, None] = {}  # queue of locally led groups to wake
        self._stopped: dict[int, Replica] = {}  # stopped leaders and corrupt replicas, by group
        self._without_quorum: set[int] = set()  # cached until the group or a node's status changes
        self._ticks = 0
        self._sleeps_left = 0  # in this tick

    def drop(self, group: int) -> None:
        """Forget a replica that was removed from the core."""
        self.awake.pop(group, None)
        self._idle.pop(group, None)
        self._to_wake.pop(group, None)
        self._stopped.pop(group, None)
        self._without_quorum.discard(group)

    def settle(self, replica: Replica) -> bool:
        """Update `awake` after a replica changed. Return True if it was woken for lack of a live leader or quorum."""
        group = replica.group
        self._without_quorum.discard(group)
        if not replica.needs_ticks:
            if not replica.runs_raft or self._is_watched(replica):
                self.awake.pop(group, None)
                self._idle.pop(group, None)
                return False
            self._wake_unwatched(replica)
            self.awake[group] = replica
            return True
        self.awake[group] = replica
        return False

    def is_settled(self, replica: Replica) -> bool:
        """Whether the replica is awake and `settle` would change nothing."""
        return not replica.raw.asleep and replica.group in self.awake and replica.group not in self._without_quorum

    # -- time ------------------------------------------------------------------------------------------------------

    def tick(self) -> list[Replica]:
        """Wake queued groups and return their replicas. Call before ticking the replicas."""
        self._ticks += 1
        self._sleeps_left = SLEEPS_PER_TICK
        if self._stopped and self._ticks % self._election_ticks == 0:
            self._call_members()
        woken: list[Replica] = []
        most = WAKES_PER_TICK if len(self.awake) <= CROWD else WAKES_IN_CROWD_PER_TICK
        while self._to_wake and len(woken) < most:
            group = next(iter(self._to_wake))
            del self._to_wake[group]
            replica = self._replicas.get(group)
            if replica is not None and replica.raw.asleep and replica.runs_raft:
                replica.raw.wake()
                woken.append(replica)
        return woken

    def consider(self, replica: Replica) -> bool:
        """Check periodically whether a leader is idle. Return True if it started to hibernate its group."""
        group = replica.group
        if (self._ticks + group) % CHECK_TICKS:
            return False
        raw = replica.raw
        seen = (raw.term, raw.last_index, replica.reads.need_timers)
        idle = self._idle.get(group)
        if idle is None or idle.seen != seen:
            self._idle[group] = _Idle(seen, self._ticks)
            return False
        wait = SLEEP_AFTER_TIMEOUTS * self._election_ticks if len(self.awake) <= CROWD else SLEEP_IN_CROWD_TICKS
        if self._ticks - idle.since < wait or not self._sleeps_left:
            return False
        if not raw.sleep(self.absent(replica)):
            return False
        self._sleeps_left -= 1
        return True

    def absent(self, replica: Replica) -> list[int]:
        """Ids of the other replicas whose nodes are not alive. A replica on an unknown node counts as present."""
        is_alive = self._liveness.is_alive
        own = replica.replica_id
        return [other for other, node in replica.node_of.items() if other != own and not is_alive(node)]

    def sees_quorum(self, replica: Replica) -> bool:
        """Whether enough nodes are alive for the group to elect a leader."""
        if replica.group in self._without_quorum:
            return False
        if replica.raw.has_quorum_without(self.absent(replica)):
            return True
        self._without_quorum.add(replica.group)
        return False

    # -- nodes -----------------------------------------------------------------------------------------------------

    def on_node(self, node: str, event: PeerEvent) -> list[Replica]:
        """Handle a change in a node's liveness, and return the affected replicas."""
        if event is PeerEvent.SAME:
            return []
        self._without_quorum.clear()
        touched = []
        for replica, other in self.members_on(node, self._replicas):
            raw = replica.raw
            if event is PeerEvent.SILENT:
                if raw.leader_silent(other) or self.wake_without_quorum(replica):
                    touched.append(replica)
            elif raw.role == Role.LEADER:
                if raw.asleep:
                    self._to_wake[replica.group] = None
                else:
                    raw.wake()  # cancel any hibernation round that left this member out
                    if raw.has_ready():
                        touched.append(replica)
            elif raw.leader_id == other and not raw.asleep:
                raw.wake()  # the leader's silence woke this follower, but the leader still hibernates
                touched.append(replica)
        return touched

    def wake_without_quorum(self, replica: Replica) -> bool:
        """Wake a hibernating leader without a live quorum, so that CheckQuorum runs. Return whether it was woken."""
        raw = replica.raw
        if not raw.asleep or raw.role != Role.LEADER or raw.has_quorum_without(self.absent(replica)):
            return False
        raw.wake()
        return True

    def members_on(self, node: str, replicas: dict[int, Replica]) -> Iterator[tuple[Replica, int]]:
        """Yield (running local replica, id of its peer on `node`)."""
        for replica in list(replicas.values()):
            if replica.runs_raft:
                for other, place in list(replica.node_of.items()):
                    if place == node:
                        yield replica, other

    def _is_watched(self, replica: Replica) -> bool:
        raw = replica.raw
        if raw.role == Role.LEADER:
            return raw.has_quorum_without(self.absent(replica))
        return raw.leader_id != NO_REPLICA and self._liveness.is_alive(replica.node_of.get(raw.leader_id, ""))

    def _wake_unwatched(self, replica: Replica) -> None:
        """Wake a replica that hibernated just as its leader's node or its quorum was lost."""
        raw = replica.raw
        if raw.role == Role.LEADER or not raw.leader_silent(raw.leader_id):
            raw.wake()

    # -- stopped replicas -------------------------------------------------------------------------------------------

    def on_stopped(self, replica: Replica) -> None:
        """Wake the other members. This node is still alive, so they would not notice a stopped leader, and a corrupt
        replica needs an awake leader to rebuild it."""
        if replica.raw.role == Role.LEADER or replica.corrupt:
            self._stopped[replica.group] = replica
            self._call_members()

    def _call_members(self) -> None:
        for replica in self._stopped.values():
            self.calls += [(replica, message) for message in replica.raw.calls_to_wake()]
