"""Which fault comes next, and how long it may last: every one of those that were asked for, before one comes again.

Invariant: who has struck least goes first; among equals the generator decides. One that could do nothing (nobody leads,
    too many are down) comes again soon, but counts as a part of a strike: it must not keep the others from theirs.
Invariant: no more of those that take nodes are at work than nodes may be struck, and one that takes all is alone; it is
    not kept waiting by others that come and go.
Invariant: what is drawn depends on the generator and on what became of the strikes before; not on time.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence

from jepsen.real.nemeses.base import Nemesis
from jepsen.real.outcome import Strikes

DEALS_BEFORE_AGAIN = 3
"""After an attempt in vain: the reason lasts a moment."""
ATTEMPTS_PER_STRIKE = 4
"""So many attempts in vain put a nemesis back as much as one strike."""
PAUSE_SECONDS = (0.2, 4.0)
"""Between one fault and the next that takes its place."""
STRIKE_SECONDS = 8.0
"""A pause, a fault and its mending, on average."""
PACE_MIN = 0.25


class FaultScheduler:
    """`slots` faults at once, for so many seconds; `minority`: how many nodes may be struck at a time. Those named
    `first` go before others that have struck as seldom, until they have struck."""

    def __init__(
        self,
        nemeses: Sequence[Nemesis],
        rng: random.Random,
        *,
        seconds: float,
        slots: int,
        minority: int,
        first: Collection[str] = (),
    ) -> None:
        self._rng = rng
        self._minority = minority
        self._first = frozenset(first)
        self.strikes = {nemesis.name: Strikes() for nemesis in nemeses}
        self._free = {nemesis: rng.random() for nemesis in nemeses}  # those that are not at work, with their lots
        self._out: list[Nemesis] = []
        self._deals = 0
        self._not_before: dict[Nemesis, int] = {}
        self.slots = min(slots, len(nemeses))
        affordable = seconds * self.slots / max(1, len(nemeses))
        self.pace = min(1.0, max(PACE_MIN, affordable / STRIKE_SECONDS))

    def take(self) -> Nemesis | None:
        """It is the caller's until it is put back. None: none that is free could do anything now."""
        self._deals += 1
        struck = [one for one in self._out if one.takes_nodes]
        room = not any(one.alone for one in struck) and len(struck) < self._minority
        for nemesis in sorted(self._free, key=self._rank):
            if self._not_before.get(nemesis, 0) > self._deals:
                continue
            if not nemesis.takes_nodes or (not struck if nemesis.alone else room):
                del self._free[nemesis]
                self._out.append(nemesis)
                return nemesis
            room = room and not nemesis.alone  # it waits for all nodes, so no other one may take any
        return None

    def _rank(self, nemesis: Nemesis) -> tuple[int, bool, bool, float]:
        """Nodes are what there are fewest of: those that take them begin a round."""
        had = self.strikes[nemesis.name]
        waits = nemesis.name in self._first and not had.struck
        rounds = had.struck + had.in_vain // ATTEMPTS_PER_STRIKE
        return rounds, not waits, not nemesis.takes_nodes, self._free[nemesis]

    def put_back(self, nemesis: Nemesis, *, struck: bool) -> None:
        """One that could do nothing is let wait for a few deals."""
        if not struck:
            self._not_before[nemesis] = self._deals + DEALS_BEFORE_AGAIN
        self._out.remove(nemesis)
        self._free[nemesis] = self._rng.random()

    def pause_seconds(self) -> float:
        """Shorter where there is little time for many kinds."""
        return self._rng.uniform(*PAUSE_SECONDS) * self.pace

    def fault_seconds(self, nemesis: Nemesis) -> float:
        shortest, longest = nemesis.seconds
        return shortest + (longest - shortest) * self.pace * nemesis.rng.random()
