"""Serves TakeTurn, so that the transactions of different clients queue for contended keys.

Invariant: turns are advisory and only in this node's memory. No read or commit checks them.
"""

import asyncio

from kvstore.operations.turns import HOLD_SECONDS_MAX, POLL_SECONDS, TakeTurn, Turn, Turns, TurnStatus
from kvstore.server.service.handlers import HandlerCall

TURNS_MAX = 256  # per keyspace, held or waiting; leaves room for its commits among the node's calls

_Name = tuple[str, int]  # principal and turn id


class TurnQueue:
    def __init__(self) -> None:
        self._keyspaces: dict[int, tuple[Turns, dict[_Name, Turn]]] = {}

    async def take(self, call: HandlerCall, request: TakeTurn) -> int:
        loop, keyspace, name = asyncio.get_running_loop(), call.keyspace, (call.caller.name, request.id)
        turns, named = self._keyspaces.get(keyspace) or (Turns(loop), {})
        earlier = named.get(name)
        if not request.keys or (earlier is None and len(named) >= TURNS_MAX):
            if earlier is not None:
                self._end(keyspace, name, earlier)
            return TurnStatus.NONE.value
        self._keyspaces[keyspace] = turns, named
        turn = named[name] = turns.request(set(request.keys), loop.time() - request.elapsed_ms / 1_000)
        waited = not turn.granted.done()
        if earlier is not None:
            turns.release(earlier)  # after the request, so that only older waiters go first
        if not turn.granted.done():
            await asyncio.wait([turn.granted], timeout=min(POLL_SECONDS, call.timeout_ms / 2_000))
        if turn.expiry is None:
            self._end(keyspace, name, turn)
            return TurnStatus.BUSY.value
        loop.call_later(HOLD_SECONDS_MAX, self._end, keyspace, name, turn)
        return (TurnStatus.WAITED if waited else TurnStatus.FREE).value

    def _end(self, keyspace: int, name: _Name, turn: Turn) -> None:
        if keyspace not in self._keyspaces:
            return
        turns, named = self._keyspaces[keyspace]
        if named.get(name) is turn:
            turns.release(named.pop(name))
            if not named:
                del self._keyspaces[keyspace]
