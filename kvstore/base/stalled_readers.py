"""Disconnects clients that do not read, when output for their keyspace that cannot be refused needs the memory.

A node can refuse a read, but not a change that a watch is owed, or the result of an applied write. Waiting for room
would let stalled readers hold up those that keep up. A watch that is disconnected resumes where it was.

Invariant: after `make_room`, a keyspace is within its share of the pool, or has no other stalled reader.
"""

from collections.abc import Callable

from kvstore.base.pool import BEGUN, Hold

REASON = "the client does not keep up, and its keyspace's share of memory is full"


class StalledReaders:
    __slots__ = ("_readers",)

    def __init__(self) -> None:
        self._readers: dict[Hold, Callable[[str], None]] = {}  # the one that has been stalled longest is first

    def add(self, unsent: Hold, disconnect: Callable[[str], None]) -> None:
        """Note a connection whose socket takes no more. `unsent` is what its output holds."""
        self._readers.setdefault(unsent, disconnect)

    def discard(self, unsent: Hold) -> None:
        self._readers.pop(unsent, None)

    def make_room(self, grown: Hold) -> None:
        """Call after output that could not be refused was charged to `grown`."""
        while not grown.pool.allows(grown.keyspace, 0, BEGUN):
            others = (one for one in self._readers if one.keyspace == grown.keyspace and one is not grown)
            if (oldest := next(others, None)) is None:
                return
            disconnect = self._readers.pop(oldest)
            oldest.release()
            disconnect(REASON)
