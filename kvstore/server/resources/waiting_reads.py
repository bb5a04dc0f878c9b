"""Makes a read wait when there is no memory for its response, instead of refusing it.

The front end drops the result, waits until the pool has room for one of that size, and reads again.

Invariant: a read that waits holds no result and no memory, so no two wait for each other.
Invariant: a keyspace's bulk responses get memory in order. Smaller ones pass them, in a lane of their own.
Invariant: only a request without effects is repeated.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable

from kvstore.base.errors import ShareExceeded
from kvstore.server.resources.pool import BULK, Hold, Pool
from kvstore.server.resources.stalled_readers import StalledReaders

UNREAD_REPLIES = "unread_replies"
"""The reason with which the client stream refuses a read for lack of memory. There the sender waits and repeats it."""
LOOK_SECONDS = 0.5  # between two looks for clients that hold memory and do not read


class NoRoom(Exception):
    """A read's result was dropped. `size` is the memory that it should have for its next attempt."""

    size = 0


class WaitingReads:
    """One per node."""

    def __init__(self, pool: Pool, stalled: StalledReaders, response_bytes_max: int) -> None:
        self.pool = pool
        self.stalled = stalled
        self.awaited_bytes = 0  # by the reads that wait
        self._bytes_max = response_bytes_max  # which always fits an empty pool
        self._granted: dict[object, Hold] = {}  # by the task that is reading again

    @property
    def granted_bytes(self) -> int:
        """What the current task has for its response."""
        hold = self._granted.get(asyncio.current_task()) if self._granted else None
        return 0 if hold is None else hold.amount

    def has_room(self, keyspace: Hashable, size: int, lane: int) -> bool:
        return self.pool.allows(keyspace, size, lane) and not (lane == BULK and self.pool.has_queue(keyspace))

    def require(self, keyspace: Hashable, size: int, lane: int) -> None:
        """Raise NoRoom, unless the caller may now charge a read's response to the pool."""
        if min(size, self._bytes_max) <= self.granted_bytes:
            self._granted[asyncio.current_task()].release()
        elif not self.has_room(keyspace, size, lane):
            error = NoRoom()
            error.size = size
            raise error

    async def again[T](self, keyspace: str, size: int, seconds: float | None, attempt: Callable[[], Awaitable[T]]) -> T:
        """Wait for `size` bytes and make the attempt, until it raises no NoRoom. Raises ShareExceeded in `seconds`."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        began = loop.time()

        def look() -> float:
            self.stalled.cut_idle(self.pool, keyspace, size)
            return LOOK_SECONDS

        while True:
            left = None if seconds is None else began + seconds - loop.time()
            self.awaited_bytes += (size := min(size, self._bytes_max))
            try:
                hold = await self.pool.wait(keyspace, left, size, look)
            finally:
                self.awaited_bytes -= size
            if hold is None:
                raise ShareExceeded("too many responses are waiting for their readers")
            self._granted[task] = hold
            try:
                return await attempt()
            except NoRoom as error:  # the result has grown, or only a part of it was known
                size = max(size, error.size)
            finally:
                self._granted.pop(task).release()
