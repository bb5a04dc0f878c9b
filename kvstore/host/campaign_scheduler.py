"""Staggers campaigns that skip the election timeout, after a leader's crash or a group's bootstrap.

All survivors notice a crash at about the same time. Each group ranks them differently, which spreads the leaders and
avoids split votes. The next survivor campaigns a little later if there is still no leader. Times are event loop
seconds.

Invariant: campaigns start in due order, at most CAMPAIGNS_PER_STEP every STEP_MS. That starts a thousand within a
           second while still batching their messages and log writes.
"""

from __future__ import annotations

import heapq
import random
from dataclasses import dataclass
from enum import IntEnum

STEP_MS = 10
CAMPAIGNS_PER_STEP = 16
FIRST_MS_MIN = 20  # peers may notice the crash a few ms later, and refuse to vote until then
FIRST_MS_MAX = 50
STAGGER_MS = 40  # a successful election takes a few round trips and one fsync
AGAIN_MS_MIN = 100
AGAIN_MS_MAX = 300
AGAIN_MAX = 5  # retries before falling back to the election timeout; the later ones wait longer, for slow disks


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
