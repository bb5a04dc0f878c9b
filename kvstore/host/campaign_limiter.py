"""Limits the number of concurrent election campaigns on a node.

After a cluster start or a node failure, thousands of groups need an election. Started together, the elections would all
time out and restart forever. Limiting concurrency avoids that at any machine speed.

Invariant: at most IN_FLIGHT_MAX campaigns are in flight. One that is undecided after IN_FLIGHT_TICKS stops counting, so
           unresponsive peers do not block other groups.
Invariant: campaigns wait in two FIFO queues. Each group has one preferred candidate, whose queue moves three times as
           fast, so a group's replicas rarely compete.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.replica.replica import Replica
from raft import Role

IN_FLIGHT_MAX = 64
IN_FLIGHT_TICKS = 10
_CAMPAIGNS = (Role.PRE_CANDIDATE, Role.CANDIDATE)


class CampaignLimiter:
    """The campaigns of one node."""

    __slots__ = ("_chosen", "_first", "_in_flight", "_replicas", "_rest", "_ticks")

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas` is the host's table, by group."""
        self._replicas = replicas
        self._ticks = 0
        self._in_flight: dict[int, int] = {}  # group -> the tick at which its campaign began
        self._first: dict[int, None] = {}  # timed-out groups in which the local replica is the preferred candidate
        self._rest: dict[int, None] = {}  # other timed-out groups
        self._chosen: set[int] = set()  # groups allowed to campaign in this tick

    @property
    def has_room(self) -> bool:
        self._forget_decided()
        return len(self._in_flight) + len(self._chosen) < IN_FLIGHT_MAX

    def tick(self) -> None:
        """Select the groups that may campaign. Call before ticking the replicas."""
        self._ticks += 1
        self._forget_decided()
        self._chosen.clear()
        room = IN_FLIGHT_MAX - len(self._in_flight)
        while (self._first or self._rest) and len(self._chosen) < room:
            line = self._rest if not self._first or (self._rest and len(self._chosen) % 4 == 3) else self._first
            group = next(iter(line))
            del line[group]
            replica = self._replicas.get(group)
            if replica is not None and replica.raw.campaigns_next:
                self._chosen.add(group)

    def may_begin(self, group: int, *, goes_first: bool) -> bool:
        """Whether a timed-out group may campaign in this tick. If not, it is queued."""
        if group in self._chosen or (not self._first and not self._rest and self.has_room):
            self._chosen.discard(group)
            self.on_begun(group)
            return True
        (self._first if goes_first else self._rest)[group] = None
        return False

    def on_begun(self, group: int) -> None:
        self._in_flight[group] = self._ticks

    def _forget_decided(self) -> None:
        for group, began in list(self._in_flight.items()):
            replica = self._replicas.get(group)
            if (
                replica is None
                or self._ticks - began >= IN_FLIGHT_TICKS
                or (replica.raw.role not in _CAMPAIGNS and began < self._ticks)
            ):
                del self._in_flight[group]
