"""Lets one client's transactions take turns on the keys that they both read and write, oldest first.

Of concurrent updates to one key, only one can commit. Queueing the others here spares the store their commits, and
bounds each caller's wait. Isolation does not depend on it.

Invariant: a turn takes all its keys at once and for a limited time, so a slow or nested function cannot deadlock.
Invariant: nothing overtakes the oldest waiter on its keys.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from dataclasses import dataclass

HOLD_SECONDS_MAX = 1.0


@dataclass(eq=False, slots=True)
class Turn:
    keys: set[bytes]
    began: float
    granted: asyncio.Future[None]
    expiry: asyncio.TimerHandle | None = None  # set while it holds its keys


class Turns:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._held: set[bytes] = set()
        self._waiting: list[Turn] = []

    def request(self, keys: set[bytes], began: float) -> Turn:
        turn = Turn(keys, began, self._loop.create_future())
        self._offer(turn)
        return turn

    def release(self, turn: Turn) -> None:
        """End the turn, or stop waiting for it. Idempotent."""
        if turn.expiry is not None:
            turn.expiry.cancel()
            turn.expiry = None
            self._held -= turn.keys
        elif not turn.granted.cancel() or self._waiting[0] is not turn:
            return
        waiting, self._waiting = self._waiting, []
        for other in waiting:
            if not other.granted.cancelled():
                self._offer(other)

    def _offer(self, turn: Turn) -> None:
        waiting = self._waiting
        overtakes = waiting and waiting[0].began <= turn.began and not waiting[0].keys.isdisjoint(turn.keys)
        if overtakes or not self._held.isdisjoint(turn.keys):
            insort(waiting, turn, key=lambda one: one.began)
            return
        self._held |= turn.keys
        turn.expiry = self._loop.call_later(HOLD_SECONDS_MAX, self.release, turn)
        turn.granted.set_result(None)
