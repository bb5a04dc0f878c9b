"""The loads of a process that produces and consumes messages. Like load.py, it uses only the standard library.

Invariant: a load fails unless each of its messages was handled once, and it ends when all are acknowledged.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

FILLERS = 50

Handler = Callable[[bytes], None]


class Result(NamedTuple):
    messages: int
    seconds: float
    latencies: list[float]  # from the call that enqueues to the handler


class Loads:
    """Leaving `consuming(handler, slots)` must wait for the acknowledgements."""

    def __init__(
        self,
        enqueue: Callable[[bytes], Awaitable[object]],
        consuming: Callable[[Handler, int], AbstractAsyncContextManager[object]],
    ) -> None:
        self._enqueue = enqueue
        self._consuming = consuming
        self._numbers = itertools.count()
        self._unhandled: dict[bytes, asyncio.Future[float]] = {}
        self._surplus = 0

    async def run(self, name: str, **arguments: float) -> Result:
        result: Result = await getattr(self, name)(**arguments)
        if self._surplus:
            raise RuntimeError(f"{self._surplus} messages were altered, or handled twice")
        return result

    async def fill(self, messages: int, size: int) -> Result:
        began, left = time.perf_counter(), iter(range(messages))

        async def filler() -> None:
            for _ in left:
                await self._send(size)

        await asyncio.gather(*(filler() for _ in range(FILLERS)))
        return Result(messages, time.perf_counter() - began, [])

    async def drain(self, slots: int) -> Result:
        """Handle what `fill` has enqueued."""
        began, backlog = time.perf_counter(), list(self._unhandled.values())
        async with self._consuming(self._handle, slots):
            await asyncio.wait(backlog)
        return Result(len(backlog), time.perf_counter() - began, [])

    async def through(self, callers: int, slots: int, seconds: float, size: int) -> Result:
        """Each caller enqueues its next message when the last has reached a handler."""
        latencies: list[float] = []

        async def caller() -> None:
            while (sent := time.perf_counter()) < began + seconds:
                latencies.append(await (await self._send(size)) - sent)

        async with self._consuming(self._handle, slots):
            await (await self._send(size))  # from now on, the consumer is waiting
            began = time.perf_counter()
            await asyncio.gather(*(caller() for _ in range(callers)))
        return Result(len(latencies), time.perf_counter() - began, latencies)

    async def _send(self, size: int) -> asyncio.Future[float]:
        value = (b"%d" % next(self._numbers)).ljust(size)
        handled = self._unhandled[value] = asyncio.get_running_loop().create_future()
        await self._enqueue(value)
        return handled

    def _handle(self, value: bytes) -> None:
        if (handled := self._unhandled.pop(value, None)) is None:
            self._surplus += 1
        else:
            handled.set_result(time.perf_counter())
