"""How much one frame may ask of a node: the limits that it announced, and the size of its answers so far."""

import math

from kvstore.base.limits import DEADLINE_MS_MAX, FRAME_OPERATIONS_MAX, KIB, MIB, REQUEST_BYTES_MAX
from kvstore.wire.stream import Welcome

READ_REPLY_BYTES = MIB  # target response size for a read frame
SCAN_REPLY_BYTES = MIB // 8  # smaller for scans: the node answers a frame in one step, and many records are slow


class FrameLimits:
    def __init__(self) -> None:
        self.request_bytes_max = REQUEST_BYTES_MAX
        self.operations_max = FRAME_OPERATIONS_MAX
        self._deadline_ms_max = DEADLINE_MS_MAX
        self._answer_bytes = 64.0  # of one read, a moving average

    def on_welcome(self, welcome: Welcome) -> None:
        self.request_bytes_max = max(64 * KIB, welcome.limits.get("request_bytes_max", REQUEST_BYTES_MAX))
        self.operations_max = max(1, welcome.limits.get("frame_operations_max", FRAME_OPERATIONS_MAX))
        self._deadline_ms_max = max(1, welcome.limits.get("deadline_ms_max", DEADLINE_MS_MAX))

    def on_reads(self, bytes_each: float) -> None:
        self._answer_bytes += (bytes_each - self._answer_bytes) * 0.25

    def reads_max(self, *, scans: bool) -> int:
        """How many reads one frame should carry."""
        reply_bytes = SCAN_REPLY_BYTES if scans else READ_REPLY_BYTES
        return max(1, min(self.operations_max, int(reply_bytes / self._answer_bytes)))

    def timeout_ms(self, seconds: float) -> int:
        """A frame's timeout, rounded up, at least 1."""
        ms = seconds * 1000
        return self._deadline_ms_max if ms >= self._deadline_ms_max else math.ceil(ms) if ms > 1 else 1
