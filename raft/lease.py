"""The leader lease: a period in which no other leader can be elected.

Invariant: it starts at the *send* time of a heartbeat round that a quorum (of both halves, if joint) answered with a
           promise, on a clock that counts suspended time. Each promise withholds a vote for at least one election
           timeout.
Invariant: it lasts 80% of the minimum election timeout; the rest allows for clock drift.

Thesis: 6.4.1.
"""

from collections import deque

from raft.config import Config

LEASE_PERCENT = 80
SENT_MAX = 256
"""Number of send times kept, one per tick time. They span much longer than a lease."""


class LeaderLease:
    __slots__ = ("_sent", "length_ms", "start_ms")

    def __init__(self, config: Config) -> None:
        self.length_ms = config.election_ticks * config.tick_ms * LEASE_PERCENT // 100
        self.start_ms: int | None = None
        self._sent: deque[tuple[int, int]] = deque()  # (first round sent at that time, ms), both rising

    def on_round(self, *, number: int, now_ms: int) -> None:
        """Record a round that requests promises. `now_ms` may lag (last tick), which only shortens the lease."""
        sent = self._sent
        if sent and sent[-1][1] == now_ms:
            return
        if len(sent) == SENT_MAX:
            sent.popleft()
        sent.append((number, now_ms))

    def confirm(self, number: int) -> None:
        """Record that a quorum promised in round `number` or later.

        The lease is recomputed each time, since a membership change can move the quorum's round back.
        """
        sent = self._sent
        while len(sent) > 1 and sent[1][0] <= number:
            sent.popleft()
        self.start_ms = sent[0][1] if sent and sent[0][0] <= number else None

    def valid(self, now_ms: int) -> bool:
        return self.start_ms is not None and now_ms < self.start_ms + self.length_ms
