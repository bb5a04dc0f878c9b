"""Token buckets. The caller supplies the time."""

from collections import OrderedDict

KEYS_MAX = 4_096


class TokenBucket:
    """Starts full, and gains `rate` tokens in every `period` units of time, up to `burst`. A negative level is debt."""

    __slots__ = ("_burst", "_now", "_period", "_rate", "level")

    def __init__(self, *, rate: float, burst: float, period: int = 1) -> None:
        self.level = burst
        self._period = period
        self._now: float | None = None
        self.set_rate(rate, burst=burst)

    def set_rate(self, rate: float, *, burst: float) -> None:
        """Change the rate. Existing reservations are unaffected."""
        assert rate >= 0
        assert burst >= 0
        self._rate = rate
        self._burst = burst
        self.level = min(self.level, burst)

    def refill(self, now: float) -> float:
        """Add the tokens gained since the last call, and return the level."""
        if self._now is not None and now > self._now:
            self.level = min(self._burst, self.level + self._rate * (now - self._now) / self._period)
        self._now = now
        return self.level

    def reserve(self, amount: int, *, now: float) -> float:
        """Take the amount, going into debt if needed. Returns the time to wait before using it.

        Invariant: in any interval, at most the tokens gained and `burst` pass, plus the largest single amount.
        """
        assert self._rate > 0, "a debt would never be repaid"
        self.level = self.refill(now) - amount
        return max(0.0, -self.level / self._rate * self._period)


class Throttle:
    """Limits how often something may happen, per key. Beyond KEYS_MAX keys, the least recently used is dropped."""

    def __init__(self, *, per_second: int, burst: int) -> None:
        self._per_second = per_second
        self._burst = burst
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def allows(self, key: str, now_ms: int) -> bool:
        bucket = self._buckets.pop(key, None) or TokenBucket(rate=self._per_second, burst=self._burst, period=1_000)
        self._buckets[key] = bucket
        if len(self._buckets) > KEYS_MAX:
            self._buckets.popitem(last=False)
        if bucket.refill(now_ms) < 1:
            return False
        bucket.level -= 1
        return True
