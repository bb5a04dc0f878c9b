"""Time as the node sees it. The node never asks the system itself, so that it can run on virtual time.

Timers are the asyncio loop's own (`call_later`); a simulated loop brings its own time along.
"""

from __future__ import annotations

import time
from typing import Protocol

# Leases need a clock that keeps running during suspend: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS (where
# time.monotonic stops). Windows has neither name, and its time.monotonic keeps running.
_BOOT_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


class Clock(Protocol):
    def wall_ms(self) -> int:
        """Unix time; may jump."""

    def boot_ms(self) -> int:
        """Monotonic, counts suspended time; what leases and stamps are measured with."""

    def perf(self) -> float:
        """Seconds since whenever, as fine as can be had: how long work takes, and when a turn has done enough of it."""


class SystemClock:
    """The machine's clocks."""

    perf = staticmethod(time.perf_counter)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def boot_ms(self) -> int:
        return (time.monotonic_ns() if _BOOT_CLOCK is None else time.clock_gettime_ns(_BOOT_CLOCK)) // 1_000_000
