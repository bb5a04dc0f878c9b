"""Protects a worker from the code that it runs.

See step_threads (plain steps), watchdog (code on the event loop) and children (forked processes). On a simulated loop
nothing is measured, so that a seed always gives the same execution.
"""

from __future__ import annotations

import asyncio
import sys
import threading

from kvstore.workflows import children
from kvstore.workflows.journal import Journal
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.step_threads import ABANDONED_MAX, BURST, StepThreads
from kvstore.workflows.watchdog import Suspect, Watchdog

THREADS_MIN = 32  # one run may have many parallel steps
CROWDED_LAG_SECONDS = 0.12  # about 25 threads that compute
CROWDED_SWITCH_SECONDS = 0.001  # a shorter interval only adds contention
CALM_LAG_SECONDS = 0.01
CALM_MEASUREMENTS = 5


class Supervisor:
    def __init__(self, concurrency: int, lease_ttl: float, metrics: WorkerMetrics) -> None:
        self._simulated: bool = getattr(asyncio.get_running_loop(), "simulated", False)
        self.threads = StepThreads(max(THREADS_MIN, concurrency), lease_ttl, metrics, simulated=self._simulated)
        self.watchdog = Watchdog(lease_ttl, metrics, self._on_lag)
        self._starved = False
        self._calm = 0
        self._usual_switch: float | None = None  # while the interval is shortened
        self._closed = False
        self._lock = threading.Lock()

    @property
    def exhausted(self) -> bool:
        """Whether abandoned threads have made the process unfit to continue."""
        return self._starved or self.threads.abandoned >= ABANDONED_MAX

    def start(self) -> None:
        if not self._simulated:
            children.workers.add(self)
            self.watchdog.start()

    def close(self) -> None:
        children.workers.discard(self)
        self.watchdog.close()
        self.threads.close()
        with self._lock:
            self._closed = True
            self._relax()

    def watch(self, journal: Journal, step: str = "") -> Suspect:
        """Enter this around user code that runs on the event loop."""
        return Suspect(self.watchdog, journal, step)

    def lease_lost(self) -> None:
        self._starved |= self.threads.crowded and self.threads.abandoned > 0

    def _on_lag(self, lag: float) -> None:
        """Steps may begin to compute after they were admitted. Shorter turns with the GIL keep the loop responsive."""
        self._calm = self._calm + 1 if lag < CALM_LAG_SECONDS else 0
        with self._lock:
            if lag > CROWDED_LAG_SECONDS and not self._closed and self.threads.in_use > 2 * BURST:
                self.threads.crowded = True
                if (usual := sys.getswitchinterval()) > CROWDED_SWITCH_SECONDS * 1.01:
                    self._usual_switch = usual
                    sys.setswitchinterval(CROWDED_SWITCH_SECONDS)
            elif self._calm >= CALM_MEASUREMENTS:
                self._relax()

    def _relax(self) -> None:
        self.threads.crowded = False
        if self._usual_switch is not None:
            sys.setswitchinterval(self._usual_switch)
            self._usual_switch = None
