"""Protects a worker from the code that it runs.

See step_threads and keeper (plain steps), watchdog and step_tasks (code on the event loop), forks (child
processes) and slots (other tenants). On a simulated loop nothing is measured, so that a seed always gives the same
execution.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from kvstore.client import Client, Lease
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision import forks
from kvstore.workflows.supervision.keeper import Keeper
from kvstore.workflows.supervision.slots import Slots
from kvstore.workflows.supervision.step_tasks import StepTasks
from kvstore.workflows.supervision.step_threads import StepThreads
from kvstore.workflows.supervision.watchdog import Suspect, Watchdog
from kvstore.workflows.worker_tasks import log

THREADS_MIN = 32  # one run may have many parallel steps
ITERATION_PER_TTL = 1 / 20  # once an iteration of the loop has taken this long, no further async step begins in it
PAUSE_SECONDS = 0.02
CLEANUP_SECONDS = 5.0  # for the hooks and `finally` blocks of a cancelled attempt


class Supervisor:
    """With `debug`, no code is interrupted, and the lease is kept for as long as the process lives.

    `shared` says that the worker has several tenants.
    """

    def __init__(
        self,
        concurrency: int,
        lease_ttl: float,
        metrics: WorkerMetrics,
        *,
        debug: bool = False,
        shared: bool = False,
        around_step: Callable[[Any], object] | None = None,
    ) -> None:
        self.around_step = around_step
        self.metrics = metrics
        self.shared = shared
        self._debug = debug
        self._lease_ttl = lease_ttl
        self._simulated: bool = getattr(asyncio.get_running_loop(), "simulated", False)
        size = max(THREADS_MIN, concurrency)
        self.threads = StepThreads(size, lease_ttl, metrics, simulated=self._simulated, shared=shared)
        self.slots = Slots(concurrency, shared=shared)  # of runs
        self.slots.overloaded, self.threads.on_room = self.threads.is_full, self.slots.hand_out_soon
        self.watchdog = Watchdog(lease_ttl, metrics)
        self._tasks: StepTasks | None = None
        self._iteration_seconds = lease_ttl * ITERATION_PER_TTL
        self._iteration_began: float | None = None  # when its first async step did
        self._given_up: dict[asyncio.Task[None], None] = {}

    @property
    def exhausted(self) -> bool:
        """Whether abandoned threads have made the process unfit to continue."""
        return self.threads.exhausted

    def start(self) -> None:
        if not self._simulated:
            forks.workers.add(self)
            self._tasks = StepTasks(self.watchdog)
            if not self._debug:
                self.watchdog.start()

    def keep_leases(self, kv: Client) -> None:
        """Prepare `keeping`. The client reaches the keyspaces of all leases."""
        if not self._simulated:
            self.watchdog.keeper = keeper = Keeper(kv, self._lease_ttl, always=self._debug)
            self.threads.on_thread = keeper.start
            if self._debug:
                keeper.start()

    def keeping(self, kv: Client, lease: Lease) -> AbstractContextManager[None]:
        """Protect an open lease from the GIL."""
        keeper = self.watchdog.keeper
        return nullcontext() if keeper is None else keeper.keeping(kv.keyspace, lease)

    async def let_loop_run(self) -> None:
        """Call this before an async step. Many that block briefly would together keep the loop from the lease."""
        while self._iteration_began is not None:
            if time.monotonic() - self._iteration_began <= self._iteration_seconds:
                return
            await asyncio.sleep(PAUSE_SECONDS)
        if not self._simulated:
            self._iteration_began = time.monotonic()
            asyncio.get_running_loop().call_soon(setattr, self, "_iteration_began", None)

    def await_cleanup(self, attempt: asyncio.Task[None]) -> None:
        if attempt not in self._given_up:
            self._given_up[attempt] = None
            attempt.add_done_callback(self._given_up.pop)

    async def cleaned_up(self) -> None:
        """Cancelled attempts may still need what the worker's lifespan has opened."""
        if self._given_up and (late := (await asyncio.wait(self._given_up, timeout=CLEANUP_SECONDS))[1]):
            log.warning("%d cancelled steps have not ended within %g s", len(late), CLEANUP_SECONDS)

    def close(self) -> None:
        forks.workers.discard(self)
        if self._tasks is not None:
            self._tasks.close()
        self.watchdog.close()
        if self.watchdog.keeper is not None:
            self.watchdog.keeper.close()
        self.threads.close()

    def outside_task[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function that runs workflow code, which needs a thread without a current task."""
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        loop.call_soon(self._call_after_rest, function, future)
        return future

    def _call_after_rest[T](self, function: Callable[[], T], future: asyncio.Future[T]) -> None:
        if rest := self.watchdog.rest():
            future.get_loop().call_later(rest, self._call_after_rest, function, future)
        elif not future.cancelled():
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

    def watch(self, journal: Journal, step: str = "") -> Suspect:
        """Enter this around user code that runs on the event loop."""
        return Suspect(self.watchdog, journal, step)
