"""An event loop on its own thread, for synchronous callers.

Invariant: no caller waits for a thread that cannot answer: one that has ended, stayed in the parent process, was
           frozen by interpreter shutdown, or is the caller itself.
Invariant: `stop` takes no lock and does not wait, so a finalizer can call it on any thread.
"""

import asyncio
import logging
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

from kvstore.base.errors import Timeout
from kvstore.client.blocking.threads import Signal, start_loop_thread, thread_id
from kvstore.client.forks import process_key

FORK_CHECK_SECONDS = 0.5
SHUTTING_DOWN = "the interpreter is shutting down: make the call earlier, for example in an atexit handler"

log = logging.getLogger(__name__)


class LoopThread:
    def __init__(self, resource: AbstractAsyncContextManager[Any], name: str) -> None:
        """Enter `resource` on the new loop and keep it until `stop`. Raises what entering it raises."""
        self._process = process_key()
        self.ident = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()
        self._stopping = False
        self._ended = False
        self._error: BaseException | None = None
        started = Signal()
        self._waiters = {started: True}  # whoever pops a signal sets it, so each is set once
        self._thread = start_loop_thread(lambda: self._run(resource, started), name, self.stop)
        try:
            self._wait(started)
        except BaseException:
            self.stop()
            raise
        if self._error is not None:
            self.close()

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the loop and wait for it. An interrupted wait cancels it."""
        if reason := "the client is closed" if self._stopping else self.cannot_wait():
            work.close()
            raise RuntimeError(reason)
        done = Signal()
        task: asyncio.Task[T] | None = None

        def begin() -> None:
            nonlocal task
            if not self._stopping:
                task = asyncio.create_task(work)
                task.add_done_callback(lambda _: self._wake(done))

        self._waiters[done] = True
        try:
            self._post(begin)
            self._wait(done)
        except BaseException:
            self._post(lambda: task is not None and task.cancel())
            raise
        if task is None:
            work.close()
            raise RuntimeError("the client is closed")
        if not task.done() or task.cancelled():
            raise Timeout("the client was closed during the call; the outcome is unknown")
        try:
            return task.result()
        finally:
            task = None  # an exception would otherwise form a cycle that keeps the client alive

    @property
    def accepts_calls(self) -> bool:
        return not self._stopping and self.cannot_wait() is None

    def stop(self) -> None:
        self._stopping = True
        self._post(self._stop.set)

    def close(self) -> None:
        """Stop, and wait for the thread to end where that is possible."""
        self.stop()
        if self.cannot_wait():
            return
        ended = Signal()
        self._waiters[ended] = True
        self._wait(ended)
        if self._thread is not None:
            self._thread.join()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def cannot_wait(self) -> str | None:
        """Why the caller must not wait for this thread, or None if it may."""
        if sys.is_finalizing():
            return SHUTTING_DOWN
        if self._process != process_key():
            return "the event loop's thread did not survive the fork"
        if self.ident == thread_id() and not self._ended:
            return "a blocking call on the client's own thread, for example from a finalizer, would never return"
        return None

    def _post(self, callback: Callable[[], object]) -> None:
        if self._loop is not None and not sys.is_finalizing() and self._process == process_key():
            with suppress(RuntimeError):  # the loop is closed; `_run` wakes all waiters
                self._loop.call_soon_threadsafe(callback)

    def _wait(self, signal: Signal) -> None:
        try:
            while not self._ended and not signal.wait(FORK_CHECK_SECONDS):
                if self._process != process_key():
                    raise Timeout("the process forked during the call; only the parent learns the outcome")
        finally:
            self._waiters.pop(signal, None)
            signal.close()

    def _wake(self, signal: Signal) -> None:
        if self._waiters.pop(signal, False):
            signal.set()

    def _run(self, resource: AbstractAsyncContextManager[Any], started: Signal) -> None:
        async def hold() -> None:
            self._loop = asyncio.get_running_loop()
            async with resource:
                self._wake(started)
                if not self._stopping:
                    await self._stop.wait()

        self.ident = thread_id()
        try:
            _run_past_exits(hold())
        except BaseException as error:
            self._error = error
        finally:
            self._stopping = self._ended = True
            for signal in self._waiters.copy():
                self._wake(signal)


def _run_past_exits(work: Coroutine[Any, Any, None]) -> None:
    """As `asyncio.run`, which stops if any task raises SystemExit. On this thread that would not end the process, but
    leave it with a dead client. Whoever awaits that task still gets its exception."""
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        main = loop.create_task(work)
        while not main.done():
            try:
                loop.run_until_complete(main)
            except (SystemExit, KeyboardInterrupt) as error:
                log.warning("code on the client's thread raised %r, which does not end the process", error)
        main.result()
