"""Divides a consumer loop's `concurrency` among keyspaces. Workers divide their slots and threads by the same rule.

Invariant: a free place goes to the waiting keyspace that holds fewest, and among equals to the one that has waited
           longest since its last turn.
Invariant: the last tenth goes only to keyspaces that hold none, so a few whose work hangs stop no other.
"""

import asyncio
import math
from collections import Counter, deque

RESERVE_DIVISOR = 10


def may_take(size: int, free: int, held: int) -> bool:
    """Whether a keyspace that holds `held` of `size` places may take one of those that are free."""
    return (free - 1) * RESERVE_DIVISOR >= size if held else free > 0


def most_for_one(size: int) -> int:
    return max(1, size - math.ceil(size / RESERVE_DIVISOR))


class Turns:
    def __init__(self, count: int) -> None:
        self._size = self._free = count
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
        while self._waiting:
            keyspace = min(self._waiting, key=self._held.__getitem__)
            if not may_take(self._size, self._free, self._held[keyspace]):
                return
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
