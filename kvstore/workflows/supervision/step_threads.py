"""Runs plain steps on a bounded number of threads, and starts no more of them than the event loop can bear.

Each time the loop makes a system call, it waits for the GIL behind every thread that computes. Steps therefore start a
few at a time, and only while that wait is short. Steps that sleep or wait for I/O cause none, and all run in parallel.

Invariant: a step function that has no running thread does not wait for the CPU, so every kind of step makes progress.
Invariant: a step that has started is left alone. If many begin to compute later, the keeper renews the lease.
Invariant: tenants share the threads by the rule of recipes/turns.py.
Invariant: only the event loop changes this state.
"""

import asyncio
import contextvars
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from kvstore.recipes.turns import may_take
from kvstore.workflows import logs
from kvstore.workflows.context import CURRENT
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.worker_tasks import log

ABANDONED_MAX = 1_000  # threads that are replaced; further ones reduce the pool
BURST = 8  # steps that may start between two measurements
PROBE_SECONDS = 0.002
LAG_PER_TTL = 1 / 400  # a renewal waits for the GIL about ten times, and shares the loop with other work
LAG_SECONDS_MIN = 0.015
SLOWDOWN_MAX = 5  # of threads that hold the GIL on a busy machine
LAG_DECAY = 0.7  # per measurement, because a single one may be short by chance


class LagProbe:
    """Measures how long the calling thread waits for the GIL, as opposed to for a processor or for its own work."""

    def __init__(self) -> None:
        self._wall, self._process, self._own = time.monotonic(), time.process_time(), time.thread_time()

    def lag(self, slept: float) -> float:
        own = time.thread_time() - self._own
        others = time.process_time() - self._process - own
        return min(time.monotonic() - self._wall - slept - own, others * SLOWDOWN_MAX)


class _Job:
    def __init__(self, name: str, keyspace: str, function: Callable[[], Any], result: asyncio.Future[Any]) -> None:
        self.name = name
        self.keyspace = keyspace
        self.kind = keyspace, name
        self.function = function
        self.result = result
        self.context = contextvars.copy_context()
        self.admitted: asyncio.Future[None] | None = None  # if it had to wait
        self.running = self.abandoned = False


class StepThreads:
    """`size` steps run at once. In a simulation, the loop provides the threads and nothing is measured."""

    def __init__(
        self, size: int, lease_ttl: float, metrics: WorkerMetrics, *, simulated: bool, shared: bool = False
    ) -> None:
        self.on_room: Callable[[], object] = lambda: None  # whenever `is_full` may have turned false
        self.on_thread: Callable[[], object] = lambda: None  # before each step that gets one
        self.abandoned = 0
        self._size = size
        self._lag_max = max(lease_ttl * LAG_PER_TTL, LAG_SECONDS_MIN)
        self._metrics = metrics
        self._simulated = simulated
        self._shared = shared
        self._loop = asyncio.get_running_loop()
        self._queues: dict[tuple[str, str], dict[_Job, None]] = {}  # by keyspace and step name; none is empty
        self._running: Counter[str] = Counter()  # by step name
        self._holding: Counter[str] = Counter()  # threads, by keyspace
        self._waiting: Counter[str] = Counter()  # queued steps, likewise
        self._reported: Counter[str] = Counter()  # abandoned threads, by step name
        self._queued = self._busy = self._idle = 0
        self._credit = BURST
        self._lag = 0.0
        self._probe: asyncio.TimerHandle | None = None
        self._work: SimpleQueue[_Job | None] = SimpleQueue()

    def is_full(self, keyspace: str) -> bool:
        """Whether another plain step of the tenant would have to wait for longer than a moment."""
        if not self._busy and not self._queued:
            return self._capacity <= 0
        queued = self._waiting[keyspace]
        free, held = self._capacity - self._busy - queued, self._holding[keyspace] + queued
        return not self._may_take(free, held) or (queued > 0 and self._congested)

    @property
    def exhausted(self) -> bool:
        return self.abandoned >= ABANDONED_MAX

    async def start(
        self, name: str, function: Callable[[], Any], keyspace: str = "", punctual: bool = False
    ) -> asyncio.Future[Any]:
        """Return once the function has a thread. Cancelling the future abandons the thread.

        A `punctual` step has used a start of its rate limit, and a wait would crowd it together with later ones. Such
        steps may double the number of threads.
        """
        job = _Job(name, keyspace, function, self._loop.create_future())
        job.result.add_done_callback(partial(self._withdraw, job))
        if job.kind not in self._queues and (self._admits(job.kind) or (punctual and self._busy < 2 * self._capacity)):
            self._launch(job)
            return job.result
        job.admitted = self._loop.create_future()
        self._queues.setdefault(job.kind, {})[job] = None
        self._count_queued(job, 1)
        self._measure()
        try:
            await job.admitted
        except asyncio.CancelledError:
            job.result.cancel()
            raise
        return job.result

    def close(self) -> None:
        """End each thread once it is idle. They are daemons, so those that never return do not prevent an exit."""
        self._size = 0
        if self._probe is not None:
            self._probe.cancel()
        for _ in range(self._idle + self._busy + self.abandoned):
            self._work.put(None)

    @property
    def _capacity(self) -> int:
        return self._size - max(self.abandoned - ABANDONED_MAX, 0)

    @property
    def _congested(self) -> bool:
        return self._lag > self._lag_max

    def _may_take(self, free: int, held: int) -> bool:
        return may_take(self._size, free, held) if self._shared else free > 0

    def _admits(self, kind: tuple[str, str]) -> bool:
        keyspace, name = kind
        if not self._may_take(self._capacity - self._busy, self._holding[keyspace]):
            return False
        return self._simulated or not self._running[name] or (self._credit > 0 and not self._congested)

    def _count_queued(self, job: _Job, change: int) -> None:
        self._queued += change
        _add(self._waiting, job.keyspace, change)
        self._metrics.waiting_steps.set(self._queued)

    def _dequeue(self, job: _Job) -> None:
        queue = self._queues.pop(job.kind)
        del queue[job]
        if queue:
            self._queues[job.kind] = queue  # now the last, so that step functions take turns
        self._count_queued(job, -1)

    def _dispatch(self) -> None:
        while self._queues and (kinds := list(filter(self._admits, self._queues))):
            kind = min(kinds, key=lambda one: self._holding[one[0]])
            self._dequeue(job := next(iter(self._queues[kind])))
            if job.admitted is not None and not job.admitted.done():
                job.admitted.set_result(None)
                self._launch(job)
        self._measure()
        self.on_room()

    def _measure(self) -> None:
        if self._queued and self._probe is None and self._busy < self._capacity and not self._simulated:
            settled = self._work.empty()  # otherwise the measurement misses steps that have yet to begin
            self._probe = self._loop.call_later(PROBE_SECONDS, self._measured, LagProbe(), settled)

    def _measured(self, probe: LagProbe, settled: bool) -> None:
        self._probe = None
        self._lag = max(probe.lag(PROBE_SECONDS), self._lag * LAG_DECAY)
        if self._congested:
            self._credit = 0
        elif settled:
            self._credit = BURST
        self._dispatch()

    def _launch(self, job: _Job) -> None:
        if self._simulated:
            self._loop.run_in_executor(None, self._execute, job)
        else:
            self.on_thread()
            if self._idle:
                self._idle -= 1
            else:
                try:
                    threading.Thread(target=self._serve, name="kvstore-step", daemon=True).start()
                except RuntimeError as error:  # the system's limit on threads
                    job.result.set_exception(error)
                    return
            self._work.put(job)
        job.running = True
        self._credit = max(self._credit - 1, 0)
        self._busy += 1
        self._running[job.name] += 1
        self._holding[job.keyspace] += 1

    def _serve(self) -> None:
        while (job := self._work.get()) is not None:
            self._execute(job)
            del job  # an idle thread keeps no arguments or results alive

    def _execute(self, job: _Job) -> None:
        settle: Callable[[Any], None] = job.result.set_result
        try:
            outcome = None if job.result.done() else job.context.run(job.function)
        except BaseException as error:
            settle, outcome = job.result.set_exception, error
            if isinstance(error, StopIteration) or not isinstance(error, Exception):  # these would stop the loop
                outcome = RuntimeError(f"step {job.name!r} raised {error!r}")
                outcome.__cause__ = error
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._finished, job, settle, outcome)

    def _finished(self, job: _Job, settle: Callable[[Any], None], outcome: object) -> None:
        job.running = False
        if job.abandoned:
            self._count_abandoned(job.name, -1)
        else:
            self._release(job)
            self._credit = min(self._credit + 1, BURST)
        if not job.result.done():
            settle(outcome)
        if self._idle < self._size:
            self._idle += 1
        elif not self._simulated:
            self._work.put(None)
        self._dispatch()

    def _withdraw(self, job: _Job, _: object) -> None:
        if job.running:
            job.abandoned = True
            self._release(job)
            if not self._reported[job.name]:
                run = job.context.get(CURRENT)
                fields = logs.fields(run.run_id, run.workflow, job.name, run.attempt) if run else None
                log.warning("abandoned a thread in step %r: it runs until the step returns", job.name, extra=fields)
            self._count_abandoned(job.name, 1)
            if self.abandoned == ABANDONED_MAX:
                log.error("%d threads are abandoned, and no more are replaced: restart the worker", ABANDONED_MAX)
        elif job in self._queues.get(job.kind, ()):
            self._dequeue(job)
        else:
            return
        self._dispatch()

    def _release(self, job: _Job) -> None:
        self._busy -= 1
        self._running[job.name] -= 1
        _add(self._holding, job.keyspace, -1)

    def _count_abandoned(self, name: str, change: int) -> None:
        self.abandoned += change
        self._reported[name] += change
        self._metrics.abandoned_threads.inc(change)


def _add(counts: Counter[str], keyspace: str, change: int) -> None:
    """Keeps no entry for a tenant that has gone."""
    counts[keyspace] += change
    if not counts[keyspace]:
        del counts[keyspace]
