"""The local health multiplier: this node's estimate of its own slowness.

To a slow node, healthy peers appear to miss deadlines. It therefore lengthens its timeouts when relays do not respond
or when it has to refute a suspicion.

Invariant: 0 <= score < `health_max`.

Source: Lifeguard (Dadgar, Phillips, Currey 2017), section 4.1, LHA-Probe.
"""


class Awareness:
    def __init__(self, health_max: int) -> None:
        assert health_max >= 1
        self._health_max = health_max
        self.score = 0

    def shift(self, delta: int) -> None:
        """Adjust the score; higher is less healthy."""
        self.score = min(max(self.score + delta, 0), self._health_max - 1)

    def scaled(self, seconds: float) -> float:
        return seconds * (self.score + 1)
