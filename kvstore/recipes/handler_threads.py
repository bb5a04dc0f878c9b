"""The threads on which a consumer loop runs a plain handler.

Invariant: they end between IDLE_SECONDS and twice that after the last call, so an idle queue keeps no thread or timer.
"""

import asyncio
import contextvars
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from kvstore.recipes.django_connections import RecycledConnections

IDLE_SECONDS = 15.0


class HandlerThreads:
    """The slots bound the number of calls, and a thread is started only if none is free."""

    def __init__(self) -> None:
        self._pool: ThreadPoolExecutor | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._running = 0
        self._was_used = False  # since the timer was set

    async def call[T](self, handler: Callable[[T], object], message: T) -> object:
        def call() -> object:
            try:
                with RecycledConnections():
                    return handler(message)
            except (StopIteration, KeyboardInterrupt, GeneratorExit) as error:  # these cannot pass through a task
                raise RuntimeError(f"the handler raised {type(error).__name__}") from error

        loop = asyncio.get_running_loop()
        if self._pool is None:
            self._pool = ThreadPoolExecutor(sys.maxsize, "kvstore-handler")
            self._timer = loop.call_later(IDLE_SECONDS, self._close_if_idle)
        self._running += 1
        try:
            return await loop.run_in_executor(self._pool, contextvars.copy_context().run, call)
        finally:
            self._running -= 1
            self._was_used = True

    def close(self) -> None:
        """A call in progress runs on."""
        if self._pool is not None and self._timer is not None:
            self._timer.cancel()
            self._pool.shutdown(wait=False, cancel_futures=True)
            self._pool = self._timer = None

    def _close_if_idle(self) -> None:
        if self._running or self._was_used:
            self._was_used = False
            self._timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._close_if_idle)
        else:
            self.close()
