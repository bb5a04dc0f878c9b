"""Divides a consumer loop's `concurrency` among keyspaces.

Invariant: a free place goes to the waiting keyspace that holds fewest, and among equals to the one that has waited
           longest since its last turn.
"""

import asyncio
from collections import Counter, deque


class Turns:
    def __init__(self, count: int) -> None:
        self._free = count
        self._held = Counter[str]()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # no queue is empty

    async def acquire(self, keyspace: str) -> None:
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(keyspace, deque()).append(granted)
        self._grant()
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                self.release(keyspace)
            raise

    def release(self, keyspace: str) -> None:
        self._held[keyspace] -= 1
        if not self._held[keyspace]:
            del self._held[keyspace]
        self._free += 1
        self._grant()

    def _grant(self) -> None:
        while self._free and self._waiting:
            keyspace = min(self._waiting, key=self._held.__getitem__)
            waiters = self._waiting.pop(keyspace)
            if not (granted := waiters.popleft()).cancelled():
                self._free -= 1
                self._held[keyspace] += 1
                granted.set_result(None)
            if waiters:
                self._waiting[keyspace] = waiters


class SlotTurn:
    """The place of one slot, which it may or may not hold. Implements `queues.consumer.Turn`."""

    def __init__(self, turns: Turns, keyspace: str) -> None:
        self._turns = turns
        self._keyspace = keyspace
        self._is_held = False

    async def acquire(self) -> None:
        assert not self._is_held
        await self._turns.acquire(self._keyspace)
        self._is_held = True

    def release(self) -> None:
        if self._is_held:
            self._is_held = False
            self._turns.release(self._keyspace)
