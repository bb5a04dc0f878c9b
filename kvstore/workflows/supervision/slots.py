"""Divides a worker's slots among its tenants. A free slot goes to the waiting tenant that holds fewest.

Turns alone would make a tenant wait for the end of another's long step, so there is a reserve: see recipes/turns.py.

Invariant: at most `size` slots are in use. One that is lent does not count, except against its own tenant.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterator, Sized
from contextlib import contextmanager
from typing import Protocol

from kvstore.recipes.turns import may_take

RECLAIM_SECONDS = 0.05


class Taker(Protocol):
    """One tenant's source of work."""

    @property
    def keyspace(self) -> str: ...

    @property
    def tasks(self) -> Sized: ...

    def start_next(self) -> bool:
        """Start one task, which takes a slot. False if no work is ready."""


class Slots:
    def __init__(self, size: int, *, shared: bool = False) -> None:
        self.overloaded: Callable[[str], bool] = lambda _: False  # by keyspace; call `hand_out_soon` when that ends
        self._size = size
        self._shared = shared
        self._taken = 0
        self._lent: set[Hashable] = set()
        self._reclaiming = 0
        self._waiting: dict[Taker, None] = {}  # in the order of their turns
        self._scheduled = False
        self._loop = asyncio.get_running_loop()

    def has_room(self, taker: Taker) -> bool:
        return self._has_slot(len(taker.tasks)) and not self.overloaded(taker.keyspace)

    def request(self, taker: Taker) -> None:
        """Call `start_next` whenever it is the taker's turn, until it has no work."""
        self._waiting[taker] = None
        self.hand_out_soon()

    def withdraw(self, taker: Taker) -> None:
        self._waiting.pop(taker, None)

    def take(self) -> None:
        self._taken += 1

    def give_back(self) -> None:
        self._taken -= 1
        self.hand_out_soon()

    def hand_out_soon(self) -> None:
        if self._waiting and not self._scheduled and self._taken - len(self._lent) < self._size:
            self._scheduled = True
            self._loop.call_soon(self._hand_out)

    @contextmanager
    def lending(self, holder: Hashable) -> Iterator[None]:
        """Let other tenants use the slot of a run that waits without a bound. Call `reclaim` before it works again."""
        self._lent.add(holder)
        self.hand_out_soon()
        try:
            yield
        finally:
            self._lent.discard(holder)

    async def reclaim(self, holder: Hashable, is_stopped: Callable[[], bool]) -> bool:
        """Wait for a slot, ahead of new work. False if the holder has stopped meanwhile."""
        self._reclaiming += 1
        try:
            while holder in self._lent and self._taken - len(self._lent) >= self._size:
                await asyncio.sleep(RECLAIM_SECONDS)
                if is_stopped():
                    return False
            self._lent.discard(holder)
            return True
        finally:
            self._reclaiming -= 1
            self.hand_out_soon()

    def _has_slot(self, held: int) -> bool:
        if not self._shared:
            return held < self._size
        free = self._size - max(self._taken - len(self._lent) + self._reclaiming, held)
        return may_take(self._size, free, held)

    def _hand_out(self) -> None:
        waiting = self._waiting
        try:
            while taker := self._next():
                del waiting[taker]
                if taker.start_next():
                    waiting.pop(taker, None)
                    waiting[taker] = None
        finally:
            self._scheduled = False

    def _next(self) -> Taker | None:
        best, fewest = None, self._size
        for taker in self._waiting:
            if (held := len(taker.tasks)) < fewest and not self.overloaded(taker.keyspace):
                best, fewest = taker, held
        return best if self._has_slot(fewest) else None
