"""Work that is too long for one turn: it is done in steps, and everybody else has a turn between them.

Invariant: all of a node's does one step a round of the loop together, however many there are: the steps of dozens of
           snapshots, or of the shards that are looked through for a place to cut them, would add up.
Called by: snapshots, shard_split.
"""

from __future__ import annotations

import asyncio
from collections import deque


class LongWork:
    """All of one node. Who waits first goes first."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._runs = False  # a round is to come in which somebody may go on

    async def next_step(self) -> None:
        """Wait for a round in which nobody else does one."""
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
            if not waiter.done():  # else who waited has been cancelled
                waiter.set_result(None)
                waiter.get_loop().call_soon(self._round)
                return
        self._runs = False
