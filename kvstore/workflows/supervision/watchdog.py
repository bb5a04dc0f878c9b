"""A thread that finds user code that blocks the worker's event loop, and stops its run.

Workflow code is interrupted after half the lease's TTL, in time to renew the lease, and its run is paused. An async
step is only reported, since it may still finish. If the lease is lost meanwhile, the run is kept from the other workers
over a second connection, so that it cannot block them all.

Invariant: only an unbroken stretch of one run's code counts. Each journal entry of a replay starts a new one.
Invariant: time in which the process was stopped, or waited for a processor or the GIL, does not count. Nor does
           time in a debugger.
"""

import asyncio
import math
import sys
import threading
import time
import traceback
from pathlib import Path
from types import FrameType

from kvstore.recipes.tasks import is_ctrl_c
from kvstore.runs.records import Diagnosis, Failure
from kvstore.workflows import logs
from kvstore.workflows.engine.journal import Journal, Lost
from kvstore.workflows.engine.scheduler import CannotContinue
from kvstore.workflows.metrics import WorkerMetrics
from kvstore.workflows.supervision import quarantine
from kvstore.workflows.supervision.interrupts import Interrupter
from kvstore.workflows.supervision.keeper import Keeper
from kvstore.workflows.supervision.step_threads import LagProbe
from kvstore.workflows.worker_tasks import log

TICK_SECONDS = 0.1
LIMIT_PER_TTL = 0.5  # a lease is renewed after a third of its TTL, so it survives this
LIMIT_SECONDS_MIN = 0.5
REST_SECONDS = 0.3  # without workflow code after an interruption, in which the loop renews the lease
STARVED_SECONDS = 0.08  # of waiting for the GIL, as behind 16 threads that compute
BLOCKED_PER_TTL = 1 / 6  # then the keeper stops renewing the lease
DEBUGGERS = frozenset({"bdb", "pdb", "pydevd", "_pydevd_bundle"})
STACK_FRAMES_MAX = 30


class RunStuck(CannotContinue):
    """A run's code blocked the worker's event loop."""


class Suspect:
    """Marks the calling frame as running a run's workflow code or, with `step`, an async step."""

    __slots__ = ("_frame", "_watchdog", "journal", "problem", "step")

    def __init__(self, watchdog: Watchdog, journal: Journal, step: str) -> None:
        self._watchdog = watchdog
        self.journal = journal
        self.step = step
        self.problem = ""  # once it is being interrupted

    def __enter__(self) -> None:
        self._frame = sys._getframe(1)
        self._watchdog.suspects[self._frame] = self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        del self._watchdog.suspects[self._frame], self._frame
        if self.problem:
            self._watchdog.recover()
            if not self.step:
                raise RunStuck(Diagnosis(self.problem)) from None
        if isinstance(error, KeyboardInterrupt) and not self.step and not is_ctrl_c(error):
            raise CannotContinue("workflow code raised KeyboardInterrupt") from error


class _Stall:
    """One stretch in which the loop stays in the same suspect, or in unknown code."""

    def __init__(self, suspect: Suspect | None, ticks: int, earlier: float = 0.0) -> None:
        self.earlier = earlier  # seconds of the stretches just before it, without a break; -inf once reported
        self.suspect = suspect
        self.ticks = ticks
        self.seconds = 0.0
        self.queued: float | None = None
        self.problem = ""  # once it is reported
        self.debugged = False
        self.lost_at: float | None = None  # in `seconds`
        self.paused = False


class Watchdog:
    """It does nothing until `start`. Its thread also tells the `keeper` whether the loop makes progress."""

    def __init__(self, lease_ttl: float, metrics: WorkerMetrics) -> None:
        self.keeper: Keeper | None = None
        self.suspects: dict[FrameType, Suspect] = {}
        self._ttl = lease_ttl
        self._limit = max(lease_ttl * LIMIT_PER_TTL, LIMIT_SECONDS_MIN)
        self._metrics = metrics
        self._loop = asyncio.get_running_loop()
        self._ticks = 0
        self._rest_until = 0.0
        self._stall = _Stall(None, -1)
        self._stopped = threading.Event()
        self._interrupter: Interrupter | None = None

    def start(self) -> None:
        self._interrupter = interrupter = Interrupter(self._is_interrupting)
        self._schedstat = Path(f"/proc/self/task/{threading.get_native_id()}/schedstat")
        self._tick()
        threading.Thread(target=self._watch, args=(interrupter,), name="kvstore-watchdog", daemon=True).start()

    def close(self) -> None:
        self._stopped.set()
        if self._interrupter is not None:
            self._timer.cancel()
            self._interrupter.close()

    def recover(self) -> None:
        """The interrupted code has ended."""
        self._rest_until = time.monotonic() + REST_SECONDS

    def rest(self) -> float:
        """Seconds for which workflow code must wait. Several stuck runs in a row would otherwise outlast the lease."""
        return max(self._rest_until - time.monotonic(), 0) if self._rest_until else 0

    def pause(self, journal: Journal, problem: str) -> None:
        """Pause a run that its execution cannot pause. Safe on any thread."""
        paused = self._metrics.of(journal.kv.keyspace).executions.labels(journal.run.name, "paused").inc
        quarantine.pause(journal.kv, journal.run, Failure(RunStuck.__name__, problem), paused)

    def _tick(self) -> None:
        self._ticks += 1
        self._timer: asyncio.TimerHandle = self._loop.call_later(TICK_SECONDS, self._tick)

    def _find(self, frame: FrameType | None) -> tuple[Suspect | None, list[FrameType]]:
        """The suspect on this stack and the frames above it, innermost first."""
        frames: list[FrameType] = []
        while frame is not None and frame.f_code is not Suspect.__exit__.__code__:
            if (suspect := self.suspects.get(frame)) is not None:
                return suspect, frames
            frames.append(frame)
            frame = frame.f_back
        return None, frames

    def _is_interrupting(self, frame: FrameType | None) -> bool:
        suspect = self._find(frame)[0]
        return suspect is not None and bool(suspect.problem)

    # -- on the watchdog's thread
    def _watch(self, interrupter: Interrupter) -> None:
        while not self._loop.is_closed():
            began, probe = time.monotonic(), LagProbe()
            if self._stopped.wait(TICK_SECONDS):
                return
            elapsed = max(time.monotonic() - began, TICK_SECONDS)
            starved = probe.lag(TICK_SECONDS) > STARVED_SECONDS
            if self._stall.ticks != self._ticks or not self._loop.is_running():
                self._stall = _Stall(None, self._ticks)
            else:
                self._examine(interrupter, elapsed)
            if (keeper := self.keeper) is not None:
                blocked = self._stall.seconds > self._ttl * BLOCKED_PER_TTL or not self._loop.is_running()
                keeper.report(blocked=blocked, debugged=self._stall.debugged)
                if starved or self._stall.debugged:
                    keeper.start()

    def _examine(self, interrupter: Interrupter, elapsed: float) -> None:
        suspect, frames = self._find(sys._current_frames().get(interrupter.thread))
        if (stall := self._stall).suspect is not suspect:
            earlier = -math.inf if stall.problem else stall.earlier + max(stall.seconds, TICK_SECONDS)
            if earlier >= self._limit and suspect is not None and suspect.step:
                earlier = -math.inf
                log.warning("async steps block the worker's event loop one after another, now %r", suspect.step)
            stall = self._stall = _Stall(suspect, stall.ticks, earlier)
        before, stall.queued = stall.queued, self._queued_seconds()
        stall.debugged = any(_package(frame) in DEBUGGERS for frame in frames)
        if before is None or stall.debugged:
            return
        # Whatever delayed this thread has delayed the loop's thread as much.
        stall.seconds += max(1 - (stall.queued - before) / elapsed, 0) * TICK_SECONDS**2 / elapsed
        lost = suspect is not None and stall.seconds >= self._limit / 2 and _has_lost(suspect.journal)
        if not stall.problem and (stall.seconds >= self._limit or (lost and suspect and suspect.step)):
            stall.problem = self._report(suspect, frames, stall.seconds)
        if suspect is None or not stall.problem:
            return
        if lost:
            self._quarantine(stall, suspect)
        if stall.paused or not suspect.step:
            suspect.problem = stall.problem
            interrupter.interrupt()

    def _queued_seconds(self) -> float:
        """How long the loop's thread has waited for a processor in total, where the system tells."""
        try:
            return int(self._schedstat.read_bytes().split()[1]) / 1e9
        except OSError, ValueError, IndexError:
            return 0.0

    def _report(self, suspect: Suspect | None, frames: list[FrameType], seconds: float) -> str:
        lines = ((frame, frame.f_lineno or 0) for frame in reversed(frames[:STACK_FRAMES_MAX]))
        stack = "".join(traceback.StackSummary.extract(lines).format()).rstrip()
        where = next((f" at {one.f_code.co_filename}:{one.f_lineno}" for one in frames if not _is_library(one)), "")
        if suspect is None:
            log.warning("the worker's event loop has been blocked for %.1f s:\n%s", seconds, stack)
            return "unknown"
        run, step = suspect.journal.run, suspect.step
        what = f"async step {step!r}" if step else "workflow code"
        problem = f"{what} blocked the event loop for {seconds:.1f} s{where}"
        self._metrics.stuck_runs.labels(run.name).inc()
        fields = logs.fields(run.id, run.name, step, 0) | {"keyspace": suspect.journal.kv.keyspace}
        log.error("run %r of workflow %r is stuck: %s\n%s", run.id, run.name, problem, stack, extra=fields)
        return f"{problem}: move long or blocking work into a plain step, and then retry the run"

    def _quarantine(self, stall: _Stall, suspect: Suspect) -> None:
        """The loop cannot write any more. A step that blocks only once is delayed, and the rest is paused."""
        first, run = stall.lost_at is None, suspect.journal.run
        if stall.lost_at is None:
            stall.lost_at = stall.seconds
        if stall.paused:
            return
        if not suspect.step or run.crashes >= quarantine.DELAYS_MAX or stall.seconds >= stall.lost_at + self._ttl:
            stall.paused = True
            self.pause(suspect.journal, stall.problem)
        elif first:
            quarantine.delay(suspect.journal.kv, run, 2 * self._ttl)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_library(frame: FrameType) -> bool:
    return _package(frame) == "kvstore" or _package(frame) in sys.stdlib_module_names


def _has_lost(journal: Journal) -> bool:
    try:
        journal.check_lease()
    except Lost:
        return True
    return False
