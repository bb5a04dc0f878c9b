"""Decides when a node's groups campaign, and how many at once.

CampaignScheduler staggers the campaigns that skip the election timeout, after a leader's crash or a group's bootstrap.
All survivors notice a crash at about the same time. Each group ranks them differently, which spreads the leaders and
avoids split votes. The next survivor campaigns a little later if there is still no leader. Times are event loop
seconds.

CampaignLimiter bounds all campaigns in flight.
After a cluster start or a node failure, thousands of groups need an election. Started together, the elections would all
time out and restart forever. Limiting concurrency avoids that at any machine speed.

Invariant: campaigns start in due order, at most CAMPAIGNS_PER_STEP every STEP_MS. That starts a thousand within a
           second while still batching their messages and log writes.
Invariant: at most IN_FLIGHT_MAX campaigns are in flight. One that is undecided after IN_FLIGHT_TICKS stops counting, so
           unresponsive peers do not block other groups.
Invariant: campaigns wait in two FIFO queues. Each group has one preferred candidate, whose queue moves three times as
           fast, so a group's replicas rarely compete.
"""

import heapq
import random
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum

from kvstore.server.replica.replica import Replica
from raft import Role

STEP_MS = 10
CAMPAIGNS_PER_STEP = 16
FIRST_MS_MIN = 20  # peers may notice the crash a few ms later, and refuse to vote until then
FIRST_MS_MAX = 50
STAGGER_MS = 40  # a successful election takes a few round trips and one fsync
AGAIN_MS_MIN = 100
AGAIN_MS_MAX = 300
AGAIN_MAX = 5  # retries before falling back to the election timeout; the later ones wait longer, for slow disks
IN_FLIGHT_MAX = 64
IN_FLIGHT_TICKS = 10
_CAMPAIGNS = (Role.PRE_CANDIDATE, Role.CANDIDATE)


class Reason(IntEnum):
    EVIDENCE = 0
    AGAIN = 1  # retry after a split vote
    FOUNDED = 2  # a new group has no leader to wait for


@dataclass(frozen=True, slots=True)
class Campaign:
    group: int
    reason: Reason
    attempt: int = 0


class CampaignScheduler:
    """Scheduled campaigns, ordered by due time."""

    __slots__ = ("_numbers", "_rng", "_waiting")

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._numbers = 0
        self._waiting: list[tuple[float, int, Campaign]] = []  # a heap by (due, number)

    def on_peer_crash(self, ranks: list[tuple[int, int]], *, now: float) -> None:
        """`ranks` has (group, number of survivors that campaign earlier) for each group that lost its leader."""
        # Leave time to start all campaigns of the previous rank.
        crowd_ms = STEP_MS * len(ranks) / CAMPAIGNS_PER_STEP
        for group, rank in ranks:
            wait_ms = self._rng.uniform(FIRST_MS_MIN, FIRST_MS_MAX) + rank * (STAGGER_MS + crowd_ms)
            self._push(now + wait_ms / 1_000, group, Reason.EVIDENCE, 0)

    def on_founded(self, groups: list[int], *, now: float) -> None:
        for group in groups:
            self._push(now, group, Reason.FOUNDED, 0)

    def on_undecided(self, campaign: Campaign, *, now: float) -> None:
        """Schedule a retry in case the campaign that just started elects no leader."""
        if campaign.attempt < AGAIN_MAX and campaign.reason != Reason.FOUNDED:
            wait_ms = self._rng.uniform(AGAIN_MS_MIN, AGAIN_MS_MAX) * max(1, campaign.attempt) ** 2
            self._push(now + wait_ms / 1_000, campaign.group, Reason.AGAIN, campaign.attempt + 1)

    def pop_due(self, now: float) -> Campaign | None:
        if self._waiting and self._waiting[0][0] <= now:
            return heapq.heappop(self._waiting)[2]
        return None

    @property
    def next_due(self) -> float | None:
        return self._waiting[0][0] if self._waiting else None

    def _push(self, due: float, group: int, reason: Reason, attempt: int) -> None:
        self._numbers += 1
        heapq.heappush(self._waiting, (due, self._numbers, Campaign(group, reason, attempt)))


class CampaignLimiter:
    """The campaigns of one node."""

    __slots__ = ("_chosen", "_first", "_in_flight", "_replicas", "_rest", "_ticks")

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        """`replicas` is the node's table, by group."""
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
