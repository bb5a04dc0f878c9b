"""Bounds the HTTP requests that a node begins in one event loop iteration.

Replicating a write takes several iterations. If each of them served every busy connection, many connections would delay
heartbeats and renewals until leaders and leases were lost. Requests are counted rather than timed, because most of
their work happens later, in a task.

Invariant: an iteration begins at most twice REQUESTS_PER_ITERATION of the requests that ask here.
Invariant: queues take turns, so the number of one keyspace's connections does not delay those of another.
"""

import asyncio
from collections.abc import Callable

from kvstore.server.resources.fair_queue import FairQueue, Keyspace

REQUESTS_PER_ITERATION = 64  # 5 to 15 ms


class RequestQueue:
    __slots__ = ("_left", "_waiting")

    def __init__(self) -> None:
        self._left = REQUESTS_PER_ITERATION  # 0 while `_next_iteration` is scheduled, as it is whenever requests wait
        self._waiting: FairQueue[Callable[[], None]] = FairQueue()

    def admit(self) -> bool:
        """Whether a request may begin now. Otherwise call `wait`."""
        if not self._left:
            return False
        self._left -= 1
        if not self._left:
            asyncio.get_running_loop().call_soon(self._next_iteration)
        return True

    def wait(self, queue: Keyspace, begin: Callable[[], None]) -> None:
        """Call `begin` once, in a later iteration. It must not raise."""
        assert not self._left
        self._waiting.add(queue, begin)

    def _next_iteration(self) -> None:
        self._left = REQUESTS_PER_ITERATION
        while self._waiting and self.admit():
            begin = self._waiting.pop()
            self._waiting.charge(1)
            begin()
