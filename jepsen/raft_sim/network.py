"""A network that delays, drops and duplicates messages.

Partitions are evaluated on arrival. A message in flight when one starts is lost, and a message sent during one may
arrive after it heals, as with socket buffers.

Invariant: messages are never altered or invented.
Invariant: an ordered network delivers each link's messages in send order, except for duplicates.
"""

import random
from collections.abc import Iterable

from jepsen.raft_sim.options import NetworkOptions


class Network:
    __slots__ = ("_busy_until", "_late", "_late_us", "_ordered", "_rng", "_span", "_start", "cuts", "duplicate", "loss")

    def __init__(self, options: NetworkOptions, rng: random.Random) -> None:
        self._rng = rng
        low, high = options.latency_us
        self._start = low
        self._span = high - low
        self._ordered = options.ordered
        self.loss = options.loss
        self.duplicate = options.duplicate
        self._late = options.late
        self._late_us = options.late_us
        self._busy_until: dict[tuple[int, int], int] = {}
        self.cuts: set[tuple[int, int]] = set()  # (from, to); never iterated

    def arrivals(self, now_us: int, from_id: int, to_id: int) -> tuple[int, ...]:
        """Return the arrival time of each copy of a message sent now. Empty means the message is lost."""
        draw = self._rng.random
        if self.loss and draw() < self.loss:
            return ()
        at = now_us + self._start + int(draw() * self._span)
        if self._late and draw() < self._late:
            at += int(draw() * self._late_us)
        if self._ordered:
            link = (from_id, to_id)
            at = max(at, self._busy_until.get(link, 0))
            self._busy_until[link] = at
        if self.duplicate and draw() < self.duplicate:
            spread = self._span + self._late_us if self._late else self._span * 4
            return at, at + int(draw() * spread)
        return (at,)

    def split(self, left: Iterable[int], right: Iterable[int]) -> None:
        """Cut all links between the two sides, in both directions."""
        right = tuple(right)
        for one in left:
            for other in right:
                self.cuts.add((one, other))
                self.cuts.add((other, one))

    def cut_one_way(self, from_id: int, to_id: int) -> None:
        self.cuts.add((from_id, to_id))

    def heal(self) -> None:
        self.cuts.clear()

    def become_good(self) -> None:
        """Stop all network faults and set latencies far below an election timeout."""
        self.heal()
        self.loss = self.duplicate = self._late = 0.0
        self._start, self._span = 500, 4_500
