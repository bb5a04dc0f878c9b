"""The life of a `kvstore worker` process: signals, and an exit that user code cannot prevent or cause.

Invariant: the process ends within a bounded time after a signal, and when its event loop stays blocked. Both deadlines
           use faulthandler's thread, which needs no GIL, prints every stack and exits with code 1. If nobody
           reads the stacks, Linux kills the process a little later.
Invariant: only a signal leads to exit code 0.
Invariant: a process that only a restart can make useful again ends.
"""

import asyncio
import contextvars
import faulthandler
import logging
import signal
import threading
import time
from contextlib import ExitStack, suppress

from kvstore.client import Client
from kvstore.system.kill_timer import KillTimer
from kvstore.system.queued_output import exit_now
from kvstore.workflows.worker import Worker

TICK_SECONDS = 0.5
BLOCKED_SECONDS_MIN = 60.0
BLOCKED_TTLS = 6  # leaves the worker's watchdog time to pause the run
RELEASE_SECONDS = 10.0  # after the shutdown timeout, to hand the runs over
DEADLINE_SECONDS_MAX = 1e6  # within what every platform's timers accept
EXIT_SECONDS = 1.0
DUMP_SECONDS = 5.0  # for printing the stacks
STDERR = 2

log = logging.getLogger("kvstore.workflows.worker")


class WorkerProcess:
    def __init__(
        self, loop: asyncio.AbstractEventLoop, worker: Worker[Client], lease_ttl: float, shutdown_timeout: float
    ) -> None:
        self._loop = loop
        self._worker = worker
        self._blocked_seconds = max(BLOCKED_SECONDS_MIN, BLOCKED_TTLS * lease_ttl)
        self._shutdown_timeout = shutdown_timeout
        self._first, self._second = loop.create_future(), loop.create_future()  # requests to stop
        self._stop_by: float | None = None
        self._started = False
        self._code = 0
        self._kill_timer = KillTimer()

    def run(self, kv: Client) -> int:
        """Serve until a signal arrives, and return the exit code."""
        self._kv = kv
        self._task = self._loop.create_task(self._serve(kv))
        with ExitStack() as stack:
            stack.callback(self._kill_timer.set, 0)
            stack.callback(faulthandler.cancel_dump_traceback_later)
            for number in (signal.SIGINT, signal.SIGTERM):  # the loop's own handlers would wait for a blocked loop
                stack.callback(signal.signal, number, signal.signal(number, self._on_signal))
            if hasattr(signal, "setitimer"):
                signal.signal(signal.SIGVTALRM, lambda *_: None)
                stack.callback(signal.setitimer, signal.ITIMER_VIRTUAL, 0)
            self._tick()
            stack.callback(lambda: self._timer.cancel())
            while not self._task.done():
                try:
                    self._loop.run_until_complete(asyncio.wait([self._task]))
                except (SystemExit, KeyboardInterrupt) as error:  # asyncio passes these on from any task
                    log.error("a task or callback raised %r; the worker continues", error, exc_info=error)
        if not self._task.cancelled():
            self._task.result()
        _limit_exit(self._code)
        return self._code

    async def _serve(self, kv: Client) -> None:
        with suppress(asyncio.CancelledError):
            async with kv, self._worker:
                self._started = True
                await self._first
                log.info("stopping after the steps in progress")
                # A cancellation inside the block would begin the wait for the steps, so it must come after this point.
                self._second.add_done_callback(lambda _: self._task.cancel())
        if self._stop_by is None:
            log.error("user code cancelled the worker's task")
            self._code = 1
        log.info("stopped")

    def _tick(self) -> None:
        self._timer: asyncio.TimerHandle = self._loop.call_later(TICK_SECONDS, self._tick)
        if hasattr(signal, "setitimer"):
            # A regular expression keeps the GIL, but runs signal handlers. That gives the watchdog its turns.
            signal.setitimer(signal.ITIMER_VIRTUAL, 2 * TICK_SECONDS, 0.005)
        self._arm()
        if self._stop_by is None and (reason := self._why_useless()):
            log.error("%s: exiting, so that it can be restarted", reason)
            self._code = 1
            self._on_signal()

    def _why_useless(self) -> str:
        if self._worker.exhausted:
            return "steps that never returned have used up this process"
        if self._kv.is_replaced:
            return "the cluster or keyspace of this process was replaced"
        return ""

    def _arm(self) -> None:
        left = self._blocked_seconds if self._stop_by is None else self._stop_by - time.monotonic()
        seconds = min(max(left, 0.001), self._blocked_seconds, DEADLINE_SECONDS_MAX)
        self._kill_timer.set(seconds + DUMP_SECONDS)
        faulthandler.dump_traceback_later(seconds, exit=True, file=STDERR)

    def _on_signal(self, *_: object) -> None:
        soon = time.monotonic() + RELEASE_SECONDS
        self._stop_by = soon + self._shutdown_timeout if self._stop_by is None else min(soon, self._stop_by)
        self._arm()
        self._loop.call_soon_threadsafe(self._stop, context=contextvars.Context())

    def _stop(self) -> None:
        if not self._started:
            self._task.cancel()
        elif not self._second.done():
            (self._second if self._first.done() else self._first).set_result(None)


def _limit_exit(code: int) -> None:
    """Python waits at exit for the threads and child processes that abandoned steps have started."""

    def force() -> None:
        never = threading.Event()
        never.wait(EXIT_SECONDS)
        if all(thread.daemon or thread is threading.main_thread() for thread in threading.enumerate()):
            never.wait(RELEASE_SECONDS)  # for the application's exit handlers
        exit_now(code)

    threading.Thread(target=force, daemon=True).start()
