"""A token bucket that computes send delays from a time supplied by the caller.

Invariant: in any interval t, at most `rate * t + burst` bytes pass, plus the largest single amount.
"""

from __future__ import annotations


class TokenBucket:
    """Bytes and seconds. One bucket is shared by all streams of a node."""

    __slots__ = ("_burst", "_level", "_now", "_rate")

    def __init__(self, *, rate: float, burst: float) -> None:
        self._level = burst
        self._now: float | None = None
        self.set_rate(rate, burst=burst)

    def set_rate(self, rate: float, *, burst: float) -> None:
        """Change the rate. Existing reservations are unaffected."""
        assert rate > 0
        assert burst >= 0
        self._rate = rate
        self._burst = burst
        self._level = min(self._level, burst)

    def reserve(self, amount: int, *, now: float) -> float:
        """Reserve the amount, going into debt if needed. Returns the seconds to wait before sending."""
        if self._now is not None:
            self._level = min(self._burst, self._level + self._rate * max(0.0, now - self._now))
        self._now = now
        self._level -= amount
        return max(0.0, -self._level / self._rate)
