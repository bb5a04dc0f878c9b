"""Runs a program's executor jobs on threads that take turns with the loop.

A job keeps its turn until it returns, calls `time.sleep`, or waits for a `concurrent.futures.Future`.

Invariant: either the loop or one job runs, never both, so the operating system's scheduler decides nothing.
"""

import asyncio
import contextvars
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any
from unittest import mock

START_SECONDS = 0.001  # lets other tasks, timeouts and faults come between a call and its result
EXIT_SECONDS_MAX = 1.0


class _Ended(BaseException):
    """Unwinds a job that is still waiting when the simulation ends."""


class _Job(threading.Thread):
    def __init__(self, loop: asyncio.AbstractEventLoop, function: Callable[[], Any]) -> None:
        super().__init__(name="simulated-job", daemon=True)
        self.result: asyncio.Future[Any] = loop.create_future()
        self._loop = loop
        self._function = function
        self._process_context = contextvars.copy_context()
        self._job_turn, self._loop_turn = threading.Semaphore(0), threading.Semaphore(0)
        self._waits = 0
        self._ended = self._finished = False
        loop.call_later(START_SECONDS, self._begin)

    def _begin(self) -> None:
        if not self._ended and not self.result.cancelled():
            self.start()
            self._resume(0)

    def _resume(self, wait: int) -> None:
        if wait == self._waits and not self._ended:  # a result and its timeout may both arrive
            self._waits += 1
            self._job_turn.release()
            self._loop_turn.acquire()
            if self._finished:
                self.join()

    def run(self) -> None:
        self._job_turn.acquire()
        try:
            value = self._process_context.copy().run(self._function)
        except StopIteration:  # a future cannot hold it
            self._settle(self.result.set_exception, RuntimeError("the function raised StopIteration"))
        except BaseException as error:
            self._settle(self.result.set_exception, error)
        else:
            self._settle(self.result.set_result, value)
        finally:
            self._finished = True
            self._loop_turn.release()

    def _settle(self, setter: Callable[[Any], None], outcome: object) -> None:
        if not self._ended and not self.result.done():
            setter(outcome)

    def wait(self, seconds: float | None, future: Future[Any] | None = None) -> None:
        """Let the loop run for this much virtual time, or until the future is done."""
        if self._ended:
            raise _Ended
        loop, wait, context = self._loop, self._waits, self._process_context
        timer = None if seconds is None else loop.call_later(seconds, self._resume, wait, context=context)
        if future is not None:
            future.add_done_callback(lambda _: loop.call_soon(self._resume, wait, context=context))
        self._loop_turn.release()
        self._job_turn.acquire()
        if self._ended:
            raise _Ended
        if timer is not None:
            timer.cancel()

    def end(self) -> None:
        self._ended = True
        if self.is_alive():
            self._job_turn.release()
            self.join(EXIT_SECONDS_MAX)


class Threads:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: list[_Job] = []
        self._closed = False

    def submit(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        if self._closed:
            raise RuntimeError("the simulation has ended")
        self._jobs = [job for job in self._jobs if not job.result.done() or job.is_alive()]
        self._jobs.append(_Job(self._loop, function))
        return self._jobs[-1].result

    def close(self) -> None:
        self._closed = True
        for job in self._jobs:
            job.end()


@contextmanager
def virtual_waits() -> Iterator[None]:
    """Make jobs wait in virtual time. Other threads are not affected."""
    real_sleep, real_result = time.sleep, Future.result

    def sleep(seconds: float) -> None:
        if isinstance(job := threading.current_thread(), _Job) and seconds >= 0:
            job.wait(seconds)
        else:
            real_sleep(seconds)

    def result(future: Future[Any], timeout: float | None = None) -> Any:
        if isinstance(job := threading.current_thread(), _Job) and not future.done():
            job.wait(timeout, future)
            timeout = 0
        return real_result(future, timeout)

    with mock.patch.object(time, "sleep", sleep), mock.patch.object(Future, "result", result):
        yield
