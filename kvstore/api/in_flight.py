"""Requests that are being answered: counted, so that a node that stops can wait for the last of them.

Invariant: a WebSocket is not counted: it goes on until somebody leaves. Everything else ends with its deadline, or when
           it is told that the node stops (pages that look on, waits for a change of routes).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from aiohttp import hdrs, web


class InFlight:
    def __init__(self) -> None:
        self._count = 0
        self._none = asyncio.Event()
        self._none.set()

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
        """One more; `leave` must follow."""
        self._count += 1
        if self._count == 1:
            self._none.clear()

    def leave(self) -> None:
        assert self._count > 0
        self._count -= 1
        if self._count == 0:
            self._none.set()

    async def wait_none(self, seconds_max: float) -> None:
        """Until the last one is answered, or time is up."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds_max):
                await self._none.wait()


IN_FLIGHT = web.AppKey("in_flight", InFlight)
