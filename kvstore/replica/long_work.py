"""Paces long jobs, such as snapshots and split point searches, so that requests run between their steps.

Invariant: all jobs on a node together run one step per event loop iteration, however many jobs there are.
"""

from __future__ import annotations

import asyncio
from collections import deque


class LongWork:
    """A first-in, first-out queue of jobs; one per node."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._runs = False  # `_round` is scheduled

    async def next_step(self) -> None:
        """Wait until the caller may run one step."""
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiting.append(waiter)
        if not self._runs:
            self._runs = True
            loop.call_soon(self._round)
        await waiter

    def _round(self) -> None:
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():  # skip cancelled waiters
                waiter.set_result(None)
                waiter.get_loop().call_soon(self._round)
                return
        self._runs = False
