"""Estimates a node's clock from the timestamps in its responses.

A response may have waited in the network or in a stalled client, so each timestamp is a lower bound. `offset` uses
the best recent one. Older ones are dropped, so that it also follows a clock that is set back. `stamp_ms` uses the last.
"""

from collections import deque

SAMPLES = 8
SAMPLE_SECONDS = 1.0


class NodeClock:
    __slots__ = ("_sampled_at", "_samples", "_stamp", "offset", "stamp_at")

    def __init__(self) -> None:
        self.offset: float | None = None  # Unix seconds minus loop time
        self.stamp_at = 0.0  # loop time when the last timestamp was received
        self._stamp = 0
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._sampled_at = 0.0

    def stamp_ms(self, now: float) -> int:
        """The node's time, for shards that have not reported a timestamp yet."""
        return self._stamp + max(0, int((now - self.stamp_at) * 1000))

    def on_stamp(self, stamp_ms: int, now: float) -> None:
        """Take the timestamp of a response, which is 0 if it has none."""
        if stamp_ms > 0:
            self._stamp = stamp_ms
            self.stamp_at = now
            self.observe(stamp_ms, now)

    def outdate(self) -> None:
        """Let the next sample replace the estimate, even if it is lower."""
        self._samples.clear()
        self._sampled_at = float("-inf")

    def observe(self, stamp_ms: int, now: float) -> None:
        offset = stamp_ms / 1000 - now
        if self.offset is None or offset > self.offset or now - self._sampled_at >= SAMPLE_SECONDS:
            self._samples.append(offset)
            self._sampled_at = now
            self.offset = max(self._samples)
