"""Estimates a node's clock from the timestamps in its responses.

A response may have waited in the network or in a stalled client, so each timestamp is a lower bound. The estimate uses
the best recent one. Older ones are dropped, so that it also follows a clock that is set back.
"""

from collections import deque

SAMPLES = 8
SAMPLE_SECONDS = 1.0


class NodeClock:
    __slots__ = ("_sampled_at", "_samples", "offset")

    def __init__(self) -> None:
        self.offset: float | None = None  # Unix seconds minus loop time
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._sampled_at = 0.0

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
