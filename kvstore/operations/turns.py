"""Lets transactions take turns on the keys that they both read and write, oldest first.

Of concurrent updates to one key, only one can commit. Queueing the others here spares the store their commits, and
bounds each caller's wait. Isolation does not depend on it. Each client has a queue for its own calls, and uses a
node's queue, through TakeTurn, once it has conflicted with other clients.

Invariant: a turn takes all its keys at once and for a limited time, so a slow or nested function cannot deadlock.
Invariant: nothing overtakes the oldest waiter on its keys.
"""

import asyncio
from bisect import insort
from dataclasses import dataclass
from enum import IntEnum

import msgspec

from kvstore.base.errors import Invalid
from kvstore.operations.validation import check_key

HOLD_SECONDS_MAX = 1.0
POLL_SECONDS = 0.5  # a waiter must ask again after this, so one that has died soon leaves the queue
TURN_KEYS_MAX = 16


class TakeTurn(msgspec.Struct, array_like=True, tag=29, gc=False):
    """Ends the turn `id`, and waits for one on `keys`, if any. A read, alone in its frame. Returns a TurnStatus."""

    seq: int
    id: int
    keys: list[bytes]
    elapsed_ms: int  # since the transaction's first attempt

    @property
    def key(self) -> bytes:
        """All clients meet at the leader of the keyspace's first shard."""
        return b""


class TurnStatus(IntEnum):
    NONE = 0  # no keys were named, or the queue is full
    BUSY = 1  # ask again
    FREE = 2  # granted at once
    WAITED = 3  # granted after others


def check_turn(request: TakeTurn) -> None:
    """Raises Invalid or TooLarge."""
    if len(request.keys) > TURN_KEYS_MAX or request.elapsed_ms < 0:
        raise Invalid(f"a turn may have at most {TURN_KEYS_MAX} keys, and elapsed_ms must not be negative")
    for key in request.keys:
        check_key(key)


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
        elif not turn.granted.cancel():
            return
        elif self._waiting[0] is not turn:
            self._waiting.remove(turn)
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
