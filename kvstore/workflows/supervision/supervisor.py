"""Protects a worker from the code that it runs.

See step_threads and turns (plain steps), watchdog and step_tasks (code on the event loop) and forks (child
processes). On a simulated loop nothing is measured, so that a seed always gives the same execution.
"""

from __future__ import annotations

import asyncio

from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision import forks
from kvstore.workflows.supervision.step_tasks import StepTasks
from kvstore.workflows.supervision.step_threads import StepThreads
from kvstore.workflows.supervision.watchdog import Suspect, Watchdog

THREADS_MIN = 32  # one run may have many parallel steps


class Supervisor:
    def __init__(self, concurrency: int, lease_ttl: float, metrics: WorkerMetrics) -> None:
        self._simulated: bool = getattr(asyncio.get_running_loop(), "simulated", False)
        self.threads = StepThreads(max(THREADS_MIN, concurrency), lease_ttl, metrics, simulated=self._simulated)
        self.watchdog = Watchdog(lease_ttl, metrics, self.threads.turns)
        self._tasks: StepTasks | None = None

    @property
    def exhausted(self) -> bool:
        """Whether abandoned threads have made the process unfit to continue."""
        return self.threads.exhausted

    def start(self) -> None:
        if not self._simulated:
            forks.workers.add(self)
            self._tasks = StepTasks(self.watchdog)
            self.watchdog.start()

    def close(self) -> None:
        forks.workers.discard(self)
        if self._tasks is not None:
            self._tasks.close()
        self.watchdog.close()
        self.threads.close()

    def watch(self, journal: Journal, step: str = "") -> Suspect:
        """Enter this around user code that runs on the event loop."""
        return Suspect(self.watchdog, journal, step)
