"""Runs a writer thread's long jobs in short time slices, during which the event loop blocks.

py-lmdb releases the GIL on every put. Next to a busy loop, each put then waits for the interpreter's switch interval.
To avoid that, the loop wakes the thread and waits until the slice ends. A slice lasts as long as the loop has run since
the previous one: iterations take longer under load, so fixed slices would starve flushes when they are needed most. If
disk I/O delays a slice, the thread continues concurrently with the loop.

Invariant: the loop keeps at least as much time as it grants. A slice lasts SLICE_SECONDS_MIN to SLICE_SECONDS_MAX.
Invariant: the loop waits at most GRACE_SECONDS for an overdue slice.
Invariant: the loop never waits for LMDB's write lock without `suspend`: its holder may be waiting for a slice.
Invariant: after `release`, the thread never waits for a grant.
"""

import asyncio
import threading
import time
from typing import Protocol

SLICE_SECONDS_MIN = 0.001
SLICE_SECONDS_MAX = 0.01
GRACE_SECONDS = 0.001


class JobPacer(Protocol):
    """The pacing interface of long jobs; see `GilPacer` and `FreePacer`."""

    released: bool

    def start(self) -> None: ...
    def checkpoint(self) -> None: ...
    def stop(self) -> None: ...
    def release(self) -> None: ...
    def suspend(self) -> None: ...
    def resume(self) -> None: ...


class GilPacer:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._granted = threading.Semaphore(0)
        self._slice_done = threading.Lock()  # held during a slice
        self._slice_done.acquire()
        self._slice_seconds = SLICE_SECONDS_MIN  # length of the next slice; set by the loop
        self._slice_over = 0.0  # perf_counter time when the last slice ended or the job began
        self._slice_ends = 0.0  # deadline of the current slice; owned by the thread
        self.released = False  # True = the thread runs freely

    # -- the thread

    def start(self) -> None:
        """Begin a long job and wait for its first slice."""
        self._slice_over = time.perf_counter()  # safe: the loop does not read this until we ask for a slice
        self._ask()

    def checkpoint(self) -> None:
        """Called every few tens of microseconds of work; returns at once, or after the next grant."""
        if time.perf_counter() >= self._slice_ends:
            self._end_slice()
            self._ask()

    def stop(self) -> None:
        """End the slice: the job is finished, or continues without the GIL (a commit)."""
        self._end_slice()

    def _end_slice(self) -> None:
        if self._slice_done.locked():
            self._slice_done.release()

    def _ask(self) -> None:
        if not self.released:
            try:
                self._loop.call_soon_threadsafe(self._on_ask)
            except RuntimeError:  # the loop is closed, so pacing is unnecessary
                self.released = True
        if not self.released:
            self._granted.acquire()
        self._slice_ends = time.perf_counter() + self._slice_seconds

    # -- the loop

    def release(self) -> None:
        """Stop pacing, because the loop is about to join the thread."""
        self.released = True
        self._granted.release()

    def suspend(self) -> None:
        """Like `release`, until `resume`: the loop is about to wait for something that the thread may hold."""
        self.release()

    def resume(self) -> None:
        self.released = False

    def _on_ask(self) -> None:
        pause = self._slice_over + SLICE_SECONDS_MIN - time.perf_counter()
        if pause > 0:
            self._loop.call_later(pause, self._grant)
        else:
            self._grant()

    def _grant(self) -> None:
        if self.released:
            return
        own_seconds = time.perf_counter() - self._slice_over
        self._slice_seconds = min(max(own_seconds, SLICE_SECONDS_MIN), SLICE_SECONDS_MAX)
        if not self._slice_done.locked():
            self._slice_done.acquire()
        self._granted.release()
        # Returns when the thread releases the lock, and leaves it held for the next slice.
        self._slice_done.acquire(timeout=self._slice_seconds + GRACE_SECONDS)
        self._slice_over = time.perf_counter()


class FreePacer:
    """A pacer that never waits, for startup and simulation."""

    released = True

    def start(self) -> None: ...
    def checkpoint(self) -> None: ...
    def stop(self) -> None: ...
    def release(self) -> None: ...
    def suspend(self) -> None: ...
    def resume(self) -> None: ...
