"""Disconnects clients that do not read, when other output needs their memory.

A node can refuse a read, but not a change that a watch is owed, or the result of an applied write. Waiting for room
would let stalled readers hold up those that keep up. A watch that is disconnected resumes where it was.
A read can wait, so it displaces only clients that hold much and have taken nothing for IDLE_SECONDS.

Invariant: after `make_room`, a keyspace is within its share of the pool, or has no other stalled reader.
"""

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from kvstore.base.limits import KIB
from kvstore.server.resources.pool import BEGUN, Hold, Pool

REASON = "the client does not keep up, and its keyspace's share of memory is full"
IDLE_REASON = "the client does not read its responses, and other reads wait for their memory"
IDLE_SECONDS = 2.0  # so that a read that waits for that memory gets it within the default timeout
IDLE_BYTES_MIN = 256 * KIB  # a watch whose client pauses holds less
SAMPLE_SECONDS = 0.25


@dataclass(slots=True)
class _Watched:
    disconnect: Callable[[str], None]
    progress: Callable[[], object]
    seen: object = None
    since: float = 0.0


class StalledReaders:
    __slots__ = ("_readers", "_sampled_at", "_watched")

    def __init__(self) -> None:
        self._readers: dict[Hold, Callable[[str], None]] = {}  # the one that has been stalled longest is first
        self._watched: dict[Hold, _Watched] = {}
        self._sampled_at: dict[Hashable, float] = {}  # by keyspace, within the last SAMPLE_SECONDS

    def add(self, unsent: Hold, disconnect: Callable[[str], None]) -> None:
        """Note a connection whose socket takes no more. `unsent` is what its output holds."""
        self._readers.setdefault(unsent, disconnect)

    def watch(self, unsent: Hold, disconnect: Callable[[str], None], progress: Callable[[], object]) -> None:
        """Let `cut_idle` end the connection. What `progress` returns changes whenever the client takes output."""
        if unsent not in self._watched:
            self._watched[unsent] = _Watched(disconnect, progress)

    def discard(self, unsent: Hold) -> None:
        self._readers.pop(unsent, None)
        self._watched.pop(unsent, None)

    def cut_idle(self, pool: Pool, keyspace: Hashable, size: int) -> None:
        """Call repeatedly while a read finds no room. Other keyspaces' clients matter only if the pool is full."""
        if not self._watched:
            return
        now = asyncio.get_running_loop().time()
        if keyspace in self._sampled_at and now < self._sampled_at[keyspace] + SAMPLE_SECONDS:
            return
        self._sampled_at = {one: at for one, at in self._sampled_at.items() if now < at + SAMPLE_SECONDS}
        self._sampled_at[keyspace] = now
        is_full = not pool.fits(size)
        for unsent, reader in list(self._watched.items()):
            if unsent.amount <= IDLE_BYTES_MIN:
                reader.seen = None
            elif (progress := reader.progress()) != reader.seen:
                reader.seen, reader.since = progress, now
            elif now - reader.since >= IDLE_SECONDS and (is_full or unsent.keyspace == keyspace):
                self.discard(unsent)
                unsent.release()
                reader.disconnect(IDLE_REASON)

    def make_room(self, grown: Hold) -> None:
        """Call after output that could not be refused was charged to `grown`."""
        while not grown.pool.allows(grown.keyspace, 0, BEGUN):
            others = (one for one in self._readers if one.keyspace == grown.keyspace and one is not grown)
            if (oldest := next(others, None)) is None:
                return
            disconnect = self._readers.pop(oldest)
            oldest.release()
            disconnect(REASON)
