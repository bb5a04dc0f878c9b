"""Paces the proposals of a busy node, and decides when leaders defer their followers' work (raft/deferral.py).

An entry costs much more than an operation in it. So while several operations await their commit, new small writes stay
staged. They are then proposed together: one entry per shard, one message per peer and one fsync.

A proposal that misses its deadline stops holding writes, and until its group commits on time again, nothing waits for
that group. After a grace period the group sends to all followers at once. That period grows with the number of awake
groups: their commits are usually late for lack of processor time, which sending more would only make worse.

Invariant: a write is held only behind proposals made before it arrived, so for at most LATE_SECONDS_MAX plus timer
           delay. A lone caller is never held, because its previous write has committed.
Invariant: while `held` is not empty, the driver keeps a timer for `next_due`.
"""

from msgspec import Struct

from kvstore.base.limits import KIB
from kvstore.server.replica.environment import Instant
from kvstore.server.replica.replica import Replica

BUSY_OPERATIONS = 4  # in flight, from which new writes are held
FULL_BYTES = 4 * KIB  # staged writes that are worth an entry of their own
LATE_SECONDS_MIN = 0.005
LATE_SECONDS_PER_GROUP = 0.0003  # iterations take longer, here and on the peers, for each awake group
LATE_SECONDS_PER_OPERATION = 0.0003  # and for each caller, estimated from the largest recent entry
LATE_SECONDS_MAX = 0.025
GRACE_SECONDS_PER_GROUP = 0.0005
GRACE_SECONDS_MAX = 0.035
STEADY_COMMITS = 4  # on time in a row, before a group defers its followers' work
GRACES_MAX = 3  # in a row, so that a slow follower is soon replaced


class _Flight(Struct):
    """A proposal that has neither committed nor used up its grace period."""

    replica: Replica
    position: int  # the index of its last entry
    operations: int  # 0 if nothing waits for it
    due: float
    grace_until: float | None = None  # set once it is late


class Pacer:
    """Times are `Clock.perf` seconds."""

    __slots__ = ("_awake", "_busy", "_flights", "_largest", "_streaks", "held", "is_lone")

    def __init__(self) -> None:
        self.held: dict[int, Replica] = {}  # by group
        self.is_lone = True  # the latest proposals were single operations, with no other in flight
        self._flights: list[_Flight] = []  # oldest first
        self._streaks: dict[int, int] = {}  # by group: commits on time in a row; negative: late ones
        self._largest = 0  # operations in the largest recent entry; decays with each proposal
        self._busy = False
        self._awake = 0  # groups

    @property
    def next_due(self) -> float | None:
        """When `begin` must run again."""
        return min([flight.due for flight in self._flights], default=0.0 if self.held else None)

    def drop(self, group: int) -> None:
        self.held.pop(group, None)
        self._streaks.pop(group, None)
        self._flights = [flight for flight in self._flights if flight.replica.group != group]

    def begin(self, now: float, dirty: dict[int, Replica], *, awake: int) -> None:
        """Start an iteration. Adds the replicas with released writes or late proposals to `dirty`."""
        flights, self._flights = self._flights, []
        operations = 0
        for flight in flights:
            replica = flight.replica
            if replica.raw.commit >= flight.position:
                if flight.grace_until is None:
                    self._on_time(replica)
                continue
            if now >= flight.due:
                self._postpone(flight, now, awake)
            if now >= flight.due:
                replica.raw.resume_followers()
                dirty[replica.group] = replica
            else:
                self._flights.append(flight)
                operations += flight.operations
        self._awake = awake
        self._busy = operations >= BUSY_OPERATIONS
        if self.held and not self._busy:
            dirty.update(self.held)
            self.held.clear()

    def _postpone(self, flight: _Flight, now: float, awake: int) -> None:
        """Spend a late proposal's grace period in steps, because the driver's one timer is never brought forward."""
        if flight.grace_until is None:
            group = flight.replica.group
            self._streaks[group] = streak = min(self._streaks[group], 0) - 1
            grace = min(awake * GRACE_SECONDS_PER_GROUP, GRACE_SECONDS_MAX) if streak >= -GRACES_MAX else 0.0
            flight.grace_until, flight.operations = flight.due + grace, 0
        flight.due = min(flight.grace_until, now + LATE_SECONDS_MIN)

    def _on_time(self, replica: Replica) -> None:
        self._streaks[replica.group] = streak = max(self._streaks[replica.group], -1) + 1
        if replica.state is None or replica.state.observer is not None:
            replica.raw.resume_followers()  # watches on their nodes wait for each entry
        elif streak >= STEADY_COMMITS:
            replica.raw.defer_followers()

    def propose_or_hold(self, replica: Replica, now: Instant) -> None:
        """Propose the replica's staged writes, or keep them for a later iteration."""
        proposals, group = replica.proposals, replica.group
        if self._busy:
            if proposals.staged_bytes < FULL_BYTES:
                self.held[group] = replica
                return
            self.held.pop(group, None)
        entries = len(proposals.proposed)
        replica.propose(now)
        if len(proposals.proposed) == entries:
            return  # refused, or waiting for a merge or for earlier entries
        operations = proposals.proposed[-1].operations
        self._largest = max(operations, self._largest * 3 // 4)
        self.is_lone = self._largest == 1 and not self._flights
        load = self._awake * LATE_SECONDS_PER_GROUP + self._largest * LATE_SECONDS_PER_OPERATION
        due = now.perf + min(LATE_SECONDS_MIN + load, LATE_SECONDS_MAX)
        # A full entry that overtakes held writes must not prolong their wait.
        awaited = self._streaks.setdefault(group, 0) >= 0 and not self._busy
        self._flights.append(_Flight(replica, replica.raw.last_index, operations if awaited else 0, due))
