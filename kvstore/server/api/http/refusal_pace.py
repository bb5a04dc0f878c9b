"""Rate-limits OVERLOADED responses by delaying reads from the rejected connections.

A rejected request must still be read, parsed and answered, so under heavy overload a node could spend all its time
rejecting. Each rejection therefore reserves a time slot, and the connection is not read until then. The rate keeps
rejections to about a tenth of a core. Clients that honour Retry-After do not notice. All connections of a node share
one instance.

Invariant: only rejected connections wait, and the first rejections after a quiet period cause no delay.
"""

REFUSALS_PER_SECOND = 3_000  # about 30 us each
BURST_SECONDS = 0.05  # unused slots accumulate for this long


class RefusalPace:
    """All times are event loop times, in seconds."""

    __slots__ = ("_last", "_step")

    def __init__(self, per_second: float = REFUSALS_PER_SECOND) -> None:
        self._step = 1.0 / per_second
        self._last = 0.0  # the latest reserved slot

    def reserve(self, now: float) -> float:
        """Reserve a slot and return when the connection may be read again. The time may be in the past."""
        self._last = max(self._last + self._step, now - BURST_SECONDS)
        return self._last
