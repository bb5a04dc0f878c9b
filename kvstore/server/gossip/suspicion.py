"""Suspicion timeouts that shrink with independent confirmations.

A single accuser may itself be slow or partitioned, so the timeout starts long and falls logarithmically.

Invariant: each accuser counts once, and a confirmation never lengthens the timeout.

Source: Lifeguard (Dadgar, Phillips, Currey 2017), section 4.2, LHA-Suspicion.
"""

import math
from dataclasses import dataclass, field

from kvstore.server.gossip.settings import GossipSettings


def suspicion_seconds(*, seconds_min: float, seconds_max: float, confirmations: int, expected: int) -> float:
    """The time from suspicion to death. `expected` is 0 if too few members exist to confirm."""
    if expected == 0:
        return seconds_min
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return max(seconds_min, seconds_max - share * (seconds_max - seconds_min))


@dataclass(slots=True)
class Suspicion:
    """The suspicion of one incarnation of a member."""

    began: float
    seconds_min: float
    seconds_max: float
    expected: int  # confirmations, excluding the first accuser
    accusers: list[str] = field(default_factory=list)  # node ids; at most expected + 1

    @classmethod
    def begin(cls, accuser: str, *, members: int, settings: GossipSettings, now: float) -> Suspicion:
        """`members` counts live members, including this node and the suspect."""
        seconds_min = settings.suspicion_seconds_min(members)
        # In a cluster too small to confirm, use the minimum timeout.
        expected = settings.confirmations if members - 2 >= settings.confirmations else 0
        return cls(now, seconds_min, seconds_min * settings.suspicion_stretch, expected, [accuser])

    def confirm(self, accuser: str) -> bool:
        """Add an accuser and return whether it was new and still needed."""
        if len(self.accusers) > self.expected or accuser in self.accusers:
            return False
        self.accusers.append(accuser)
        return True

    @property
    def ends_at(self) -> float:
        return self.began + suspicion_seconds(
            seconds_min=self.seconds_min,
            seconds_max=self.seconds_max,
            confirmations=len(self.accusers) - 1,
            expected=self.expected,
        )
