"""Admission control: a replica queues only as much work, by cost, as it completes in DELAY_MS.

A queue bounded only by bytes holds seconds of work. Under overload every reply would arrive after its caller has timed
out and retried, so the bound follows measured throughput instead. Overload is detected by the minimum wait in an
interval: a queue that sometimes drains is only absorbing a burst or a disk pause.

Invariant: `window` stays between WINDOW_MIN and WINDOW_MAX. It shrinks only after INTERVAL_MS in which every wait
           exceeded DELAY_MS, and grows only while requests are being refused.
Invariant: shrinking the window never evicts an admitted request.
Source: K. Nichols, V. Jacobson, "Controlling Queue Delay", ACM Queue 10(5), 2012.
"""

DELAY_MS = 250  # a twentieth of the default deadline
INTERVAL_MS = 500
WINDOW_MIN = 1_024  # this much is admitted however long it has to wait
WINDOW_MAX = 65_536
WINDOW_FIRST = 16_384  # before any measurement
GROWTH = 1.25  # per interval


class Admission:
    """The window of one queue. Times are monotonic milliseconds."""

    __slots__ = ("_began_ms", "_done", "_least_ms", "_refused", "window")

    def __init__(self) -> None:
        self.window = WINDOW_FIRST
        self._began_ms = -1  # start of the current interval; -1 = none
        self._done = 0  # cost completed in the interval
        self._least_ms = 0  # shortest wait in the interval
        self._refused = False  # during the interval

    def admits(self, waiting: int) -> bool:
        """Whether to admit a frame while work that costs `waiting` is queued. The frame may overshoot the window."""
        if waiting < self.window:
            return True
        self._refused = True
        return False

    def on_done(self, cost: int, *, waited_ms: int, now_ms: int) -> None:
        """Record completed requests, the oldest of which waited `waited_ms`."""
        if self._began_ms < 0 or now_ms - self._began_ms > 4 * INTERVAL_MS:  # the queue was idle
            self._begin(now_ms)
        self._done += cost
        if waited_ms < self._least_ms:
            self._least_ms = waited_ms
        lasted = now_ms - self._began_ms
        if lasted < INTERVAL_MS:
            return
        if self._least_ms > DELAY_MS:
            self.window = max(WINDOW_MIN, min(self.window, self._done * DELAY_MS // lasted))
        elif self._refused:
            self.window = min(WINDOW_MAX, int(self.window * GROWTH))
        self._begin(now_ms)

    def _begin(self, now_ms: int) -> None:
        self._began_ms = now_ms
        self._done = 0
        self._least_ms = 1 << 62
        self._refused = False
