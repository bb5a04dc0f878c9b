"""Holds new `transact` calls back while the commits of earlier ones wait for a node's window (see window.py).

Each commit that is answered starts one call, so reads are made shortly before their commit can be sent.

Invariant: a call that has started holds nothing here, so a slow or nested function never blocks another.
Invariant: while calls wait, a timer runs. It starts ever more of them as long as no commit is waiting.
"""

from __future__ import annotations

import asyncio
from collections import deque

from kvstore.client.nodes import Nodes

COMMITS_AHEAD = 32  # may wait for a window, so that it stays full while the next calls read
TICK_SECONDS = 0.02


class Starts:
    def __init__(self, loop: asyncio.AbstractEventLoop, nodes: Nodes) -> None:
        self._loop = loop
        self._nodes = nodes
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._ticks = False

    async def wait(self, until: float) -> bool:
        """Whether the call may start. False if it still had to wait at that loop time."""
        if not self._ticks and self._backlog() < COMMITS_AHEAD:
            return True
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiters.append(waiter)
        self.hold_back()
        try:
            async with asyncio.timeout_at(until):
                await waiter
        except TimeoutError:
            return False
        return True

    def hold_back(self) -> None:
        """Make new calls wait. Callers that were shed together would otherwise all start again together."""
        if not self._ticks:
            self._ticks = True
            self._loop.call_later(TICK_SECONDS, self._tick, 1)

    def on_commit_answered(self) -> None:
        if self._waiters and self._backlog() < COMMITS_AHEAD:
            self._start(1)

    def _backlog(self) -> int:
        return sum([link.window.commits for link in self._nodes])

    def _tick(self, count: int) -> None:
        if self._backlog():
            count = 0
        self._start(count)
        self._ticks = bool(self._waiters)
        if self._ticks:
            self._loop.call_later(TICK_SECONDS, self._tick, count + 1)

    def _start(self, count: int) -> None:
        """Also drops the calls at the head that have given up."""
        waiters = self._waiters
        while waiters and (count or waiters[0].done()):
            if not (waiter := waiters.popleft()).done():
                waiter.set_result(None)
                count -= 1
