"""Chooses the next fault and its duration, injecting every requested kind before repeating one.

Invariant: the least-injected fault goes first, with random tie-breaks. A no-op is retried soon but counts as a fraction
    of an injection, so it cannot starve other faults.
Invariant: at most `minority` active faults take nodes down. One that needs all nodes excludes the others and is not
    starved by them.
Invariant: choices depend on the random generator and on earlier results, never on time.
"""

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

RETRY_AFTER_PICKS = 3
"""Picks to wait after a no-op, so that its cause can pass."""
ATTEMPTS_PER_INJECTION = 4
"""This many no-ops lower a fault's priority as much as one injection."""
PAUSE_SECONDS = (0.2, 4.0)
"""The gap between consecutive faults in a slot."""
CYCLE_SECONDS = 8.0
"""A pause, a fault and its healing, on average."""
PACE_MIN = 0.25


class Schedulable(Protocol):
    name: str
    seconds: tuple[float, float]
    takes_nodes: bool
    alone: bool
    rng: random.Random


@dataclass(slots=True)
class FaultStats:
    """Counters for one kind of fault, named as in verdict.json."""

    struck: int = 0  # successful injections
    in_vain: int = 0  # no-ops, for example because there was no leader or too many nodes were down
    seconds: float = 0.0  # total time from injection until healed

    def document(self) -> dict[str, object]:
        return {"struck": self.struck, "in_vain": self.in_vain, "seconds": round(self.seconds, 1)}


class FaultScheduler[F: Schedulable]:
    """Schedules `slots` concurrent faults for `seconds`, with at most `minority` nodes down. Faults named in `first`
    win ties until they have been injected."""

    def __init__(
        self,
        nemeses: Sequence[F],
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
        self.strikes = {nemesis.name: FaultStats() for nemesis in nemeses}
        self._free = {nemesis: rng.random() for nemesis in nemeses}  # inactive faults -> random tie-breaker
        self._out: list[F] = []
        self._picks = 0
        self._not_before: dict[F, int] = {}
        self.slots = min(slots, len(nemeses))
        affordable = seconds * self.slots / max(1, len(nemeses))
        self.pace = min(1.0, max(PACE_MIN, affordable / CYCLE_SECONDS))

    def take(self) -> F | None:
        """Reserve the next fault until `put_back`. Return None if none is eligible."""
        self._picks += 1
        active = [one for one in self._out if one.takes_nodes]
        room = not any(one.alone for one in active) and len(active) < self._minority
        for nemesis in sorted(self._free, key=self._rank):
            if self._not_before.get(nemesis, 0) > self._picks:
                continue
            if not nemesis.takes_nodes or (not active if nemesis.alone else room):
                del self._free[nemesis]
                self._out.append(nemesis)
                return nemesis
            room = room and not nemesis.alone  # an exclusive fault is waiting, so no other may take nodes
        return None

    def _rank(self, nemesis: F) -> tuple[int, bool, bool, float]:
        """Faults that take nodes down start each round, because nodes are the scarce resource."""
        stats = self.strikes[nemesis.name]
        waits = nemesis.name in self._first and not stats.struck
        rounds = stats.struck + stats.in_vain // ATTEMPTS_PER_INJECTION
        return rounds, not waits, not nemesis.takes_nodes, self._free[nemesis]

    def put_back(self, nemesis: F, *, injected: bool) -> None:
        """Release a fault. After a no-op it waits for a few picks."""
        if not injected:
            self._not_before[nemesis] = self._picks + RETRY_AFTER_PICKS
        self._out.remove(nemesis)
        self._free[nemesis] = self._rng.random()

    def pause_seconds(self) -> float:
        """Draw a pause, shortened if there are many faults and little time."""
        return self._rng.uniform(*PAUSE_SECONDS) * self.pace

    def fault_seconds(self, nemesis: F) -> float:
        shortest, longest = nemesis.seconds
        return shortest + (longest - shortest) * self.pace * nemesis.rng.random()
