"""The node's clock. It is injected so that simulations can run on virtual time.

Timers use the event loop's `call_later`, which a simulated loop also virtualizes.
"""

import time
from pathlib import Path
from typing import Protocol

# Leases need a clock that keeps running during suspend: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS (where
# time.monotonic stops). Windows has neither name, and its time.monotonic keeps running.
_BOOT_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


class Clock(Protocol):
    def wall_ms(self) -> int:
        """Unix time; may jump."""

    def boot_ms(self) -> int:
        """Monotonic time that includes suspend. Used for leader leases and entry timestamps."""

    def perf(self) -> float:
        """High-resolution seconds from an arbitrary origin. Used for latencies and per-iteration time budgets."""


class SystemClock:
    """The machine's clocks."""

    perf = staticmethod(time.perf_counter)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def boot_ms(self) -> int:
        return (time.monotonic_ns() if _BOOT_CLOCK is None else time.clock_gettime_ns(_BOOT_CLOCK)) // 1_000_000


def boot_clock_id(proc: Path = Path("/proc")) -> str:
    """Processes with the same id read the same `SystemClock.boot_ms`. Empty if the system does not tell."""
    offsets = proc / "self/timens_offsets"  # a container may shift the clock; absent if the kernel cannot
    try:
        boot = (proc / "sys/kernel/random/boot_id").read_text().split()
        return " ".join(boot + offsets.read_text().split() if boot and offsets.exists() else boot)
    except OSError:
        return ""
