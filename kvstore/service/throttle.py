"""Limits how often something may happen, per key.

Invariant: at most KEYS_MAX keys are tracked; the least recently used one is dropped first.
"""

from __future__ import annotations

from collections import OrderedDict

KEYS_MAX = 4_096


class Throttle:
    def __init__(self, *, per_second: int, burst: int) -> None:
        self._per_second = per_second
        self._burst = burst
        self._buckets: OrderedDict[str, tuple[float, int]] = OrderedDict()  # level, and when it was computed

    def allows(self, key: str, now_ms: int) -> bool:
        level, then_ms = self._buckets.pop(key, (self._burst, now_ms))
        level = min(self._burst, level + (now_ms - then_ms) * self._per_second / 1_000)
        self._buckets[key] = (level - 1 if level >= 1 else level, now_ms)
        if len(self._buckets) > KEYS_MAX:
            self._buckets.popitem(last=False)
        return level >= 1
