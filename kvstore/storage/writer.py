"""A store's writer thread: commits all queued jobs as one batch and notifies the event loop once.

The commit releases the GIL, so the loop queues the next batch meanwhile (group commit).

Invariant: jobs commit in submission order. Their `done` callbacks run afterwards, in that order, on the loop.
Invariant: no `done` runs after `close`.
Invariant: after a failure, nothing commits, no `done` runs, and `on_fatal` runs once on the loop. There is no retry,
           because after a failed fsync the kernel may report success for lost pages.
Invariant: an exception in `done` is fatal too. Otherwise the loop would log it and skip the batch's other callbacks.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Protocol

from kvstore.base.errors import StorageFault
from kvstore.storage.protocol import Done, OnFatal

OnCommit = Callable[[float, int], None]
"""Metrics callback, run on the loop with each batch's commit time in seconds and its number of jobs."""

_CLOSE_POLL_SECONDS = 0.02


class Writer[AnyJob](Protocol):
    """Implemented by `WriterThread` and `memory.MemoryWriter`."""

    @property
    def failed(self) -> bool: ...
    def submit(self, job: AnyJob, done: Done) -> None: ...
    def on_loop(self, action: Callable[[], None]) -> None: ...
    def close(self) -> None: ...


class WriterThread[Job]:
    """Calls `commit` on a thread with all queued jobs.

    `idle` does background work once the queue has been empty for `idle_seconds`, and returns whether more remains.
    """

    def __init__(
        self,
        name: str,
        *,
        loop: asyncio.AbstractEventLoop,
        commit: Callable[[Sequence[Job]], None],
        on_fatal: OnFatal,
        idle: Callable[[], bool] | None = None,
        idle_seconds: float = 0.0,
        on_commit: OnCommit | None = None,
    ) -> None:
        self._loop = loop
        self._commit = commit
        self._on_fatal = on_fatal
        self._idle = idle
        self._idle_seconds = idle_seconds
        self._on_commit = on_commit
        self._queue: SimpleQueue[tuple[Job, Done] | None] = SimpleQueue()
        self._failed = False  # read by the loop
        self._fatal_reported = False
        self._closed = False
        self._loop_call: tuple[Callable[[], None], threading.Event] | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    # -- loop thread

    def submit(self, job: Job, done: Done) -> None:
        assert not self._closed, "work was submitted to a closed store"
        if not self._failed:
            self._queue.put((job, done))

    def close(self) -> None:
        """Finish queued jobs and join the thread, serving its `on_loop` calls meanwhile."""
        if not self._closed:
            self._closed = True
            self._queue.put(None)
        while self._thread.is_alive():
            self._run_loop_call()
            self._thread.join(_CLOSE_POLL_SECONDS)

    @property
    def failed(self) -> bool:
        return self._failed

    def _run_loop_call(self) -> None:
        call, self._loop_call = self._loop_call, None
        if call is not None:
            action, finished = call
            try:
                action()
            except Exception as error:
                self._failed = True
                self._fail(error)
            finally:
                finished.set()

    def _finish(self, seconds: float, dones: list[Done]) -> None:
        if self._closed or self._fatal_reported:
            return  # the batch is durable, but the store's readers are closed
        if self._on_commit is not None:
            self._on_commit(seconds, len(dones))
        try:
            for done in dones:
                done()
        except BaseException as error:
            self._failed = True
            self._fail(error)
            raise

    def _fail(self, error: BaseException) -> None:
        if not self._fatal_reported:
            self._fatal_reported = True
            self._on_fatal(error)

    # -- the thread

    def on_loop(self, action: Callable[[], None]) -> None:
        """Called on the thread: run `action` on the loop's thread and wait for it (also while the store closes)."""
        finished = threading.Event()
        self._loop_call = (action, finished)
        self._notify(self._run_loop_call)
        finished.wait()
        if self._failed:
            raise StorageFault("the store has failed")  # ends the thread; the loop has reported the cause

    def _notify(self, call: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(call, *arguments)
        except RuntimeError:
            # The loop is closed. Dropping the notification does not affect durability.
            pass

    def _run(self) -> None:
        try:
            while self._step():
                pass
        except BaseException as error:  # any failure leaves the disk in an unknown state
            self._failed = True
            self._notify(self._fail, error)

    def _step(self) -> bool:
        """Commit one batch. Returns False when the thread should exit."""
        jobs, dones = [], []
        item = self._first()
        while item is not None:
            jobs.append(item[0])
            dones.append(item[1])
            if self._queue.empty():
                break
            item = self._queue.get()
        if jobs:
            begun = time.perf_counter()
            self._commit(jobs)
            self._notify(self._finish, time.perf_counter() - begun, dones)
        return item is not None

    def _first(self) -> tuple[Job, Done] | None:
        """Wait for the next job, doing idle work meanwhile."""
        if self._idle is not None:
            try:
                return self._queue.get(timeout=self._idle_seconds)
            except Empty:
                while self._queue.empty() and self._idle():
                    pass
        return self._queue.get()
