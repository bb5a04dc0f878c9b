"""Capped exponential backoff, jittered to between 50% and 100% of each delay."""

import random


class Backoff:
    """Retry delays, in seconds."""

    __slots__ = ("_rng", "_seconds", "_seconds_max", "_seconds_min")

    def __init__(self, *, seconds_min: float, seconds_max: float, rng: random.Random) -> None:
        self._seconds_min = seconds_min
        self._seconds_max = seconds_max
        self._seconds = seconds_min
        self._rng = rng

    def next(self) -> float:
        pause = self._seconds * self._rng.uniform(0.5, 1.0)
        self._seconds = min(self._seconds * 2, self._seconds_max)
        return pause

    def reset(self) -> None:
        self._seconds = self._seconds_min

    def slow_down(self) -> None:
        """Jump to the maximum delay, for a failure that is likely to persist."""
        self._seconds = self._seconds_max
