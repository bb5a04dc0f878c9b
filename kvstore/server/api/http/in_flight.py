"""Counts in-flight requests so that shutdown can wait for them.

Invariant: every counted request ends at its deadline or on shutdown (event streams, route long polls). WebSockets have
           no such bound and are not counted.
"""

import asyncio
import contextlib
from collections.abc import Iterator

from aiohttp import hdrs, web


class InFlight:
    def __init__(self) -> None:
        self._count = 0
        self._idle = asyncio.Event()
        self._idle.set()

    @contextlib.contextmanager
    def counted(self, request: web.Request) -> Iterator[None]:
        if hdrs.UPGRADE in request.headers:
            yield
            return
        self.enter()
        try:
            yield
        finally:
            self.leave()

    def enter(self) -> None:
        """Count a request. The caller must call `leave` later."""
        self._count += 1
        if self._count == 1:
            self._idle.clear()

    def leave(self) -> None:
        assert self._count > 0
        self._count -= 1
        if self._count == 0:
            self._idle.set()

    async def wait_none(self, seconds_max: float) -> None:
        """Wait until no request is in flight, or the timeout expires."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds_max):
                await self._idle.wait()


IN_FLIGHT = web.AppKey("in_flight", InFlight)
WAITED = web.RequestKey("waited", bool)  # set on a long poll, whose duration is not a latency
