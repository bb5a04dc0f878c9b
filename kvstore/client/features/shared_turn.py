"""A `transact` call's place in the queue that all clients share (server/service/commit/turn_queue.py).

Invariant: no failure of the queue reaches the caller. The call then competes without a turn.
"""

import asyncio
from contextlib import suppress
from typing import Any

from kvstore.base.errors import KVError
from kvstore.client.dispatch.submitter import Submitter
from kvstore.operations.turns import POLL_SECONDS, TURN_KEYS_MAX, TakeTurn, TurnStatus
from kvstore.wire.stream import LINEARIZABLE

CONTENDED_KEYS_MAX = 1_024
WAITING_MAX = 64  # per client; each occupies one of a connection's frames in flight
TAKEN_MAX = 8  # per call; further conflicts come from writers that do not queue


class SharedTurn:
    def __init__(self, submitter: Submitter, began: float, until: float) -> None:
        self._submitter = submitter
        self._began = began
        self._until = until  # the loop time at which the call stops waiting
        self._id = 0  # 0 = the node has nothing to release
        self._left = TAKEN_MAX
        self.held = False

    async def take(self, keys: set[bytes]) -> bool:
        """Try to get a turn in place of the current one. Returns False if the keys were free or nothing was asked."""
        submitter = self._submitter
        self.held = False
        if not keys or self._left <= 0 or submitter.turns_waiting >= WAITING_MAX:
            self.release()
            return False
        submitter.turns_waiting += 1
        try:
            status = await self._wait(sorted(keys)[:TURN_KEYS_MAX])
        finally:
            submitter.turns_waiting -= 1
        self.held = status in (TurnStatus.FREE, TurnStatus.WAITED)
        self._left = self._left - 1 if self.held else 0
        if status != TurnStatus.WAITED:
            submitter.contended -= keys
        elif len(submitter.contended) < CONTENDED_KEYS_MAX:
            submitter.contended |= keys
        else:
            submitter.contended = set(keys)
        return status != TurnStatus.FREE

    async def _wait(self, keys: list[bytes]) -> object:
        self._id = self._id or self._submitter.runtime.rng.randrange(1, 1 << 63)
        waited = False
        with suppress(KVError):
            while (left := self._until - self._submitter.loop.time()) > 0:
                status = await self._send(keys, min(left, 2 * POLL_SECONDS))
                if status != TurnStatus.BUSY:
                    return TurnStatus.WAITED if waited and status == TurnStatus.FREE else status
                waited = True
        return TurnStatus.NONE

    def release(self) -> None:
        """Does not wait for the response. If the request is lost, the turn expires."""
        if self._id and not self._submitter.dispatcher.closed:
            with suppress(KVError):
                self._send([], POLL_SECONDS).add_done_callback(lambda sent: sent.cancelled() or sent.exception())
        self._id, self.held = 0, False

    def _send(self, keys: list[bytes], timeout: float) -> asyncio.Future[Any]:
        request = TakeTurn(0, self._id, keys, int((self._submitter.loop.time() - self._began) * 1_000))
        return self._submitter.submit(request, request.key, LINEARIZABLE, None, timeout)
