"""Estimates a drain's remaining time from its recent rate. Pure.

Invariant: there is no estimate without progress, and blocked shards are excluded.
Called by: driver.
"""

from collections import deque

WINDOW_SECONDS = 300.0  # sliding window, so that earlier stalls and bursts stop affecting the rate


class DrainPace:
    """The drain rate of one node. Work is in bytes (schedulers/drain); times are on the driver's clock."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()  # (time, remaining work), one per round

    def look(self, now: float, left: int) -> None:
        self._seen.append((now, left))
        while self._seen[0][0] < now - WINDOW_SECONDS:
            self._seen.popleft()

    def seconds(self, now: float, left: int, movable: int) -> float | None:
        """Estimate the time for the `movable` part of the work `left`. None if nothing has moved recently or can
        move."""
        if not self._seen or not movable:
            return None
        since, before = self._seen[0]
        return movable * (now - since) / (before - left) if before > left else None
