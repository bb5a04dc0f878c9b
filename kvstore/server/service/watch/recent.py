"""The last few seconds of changes of watched shards, in memory.

They spare most reads of history, and bridge short delays in keyspaces that have none.

Invariant: the buffer holds at most BYTES_MAX, or less on a node with little memory, over all keyspaces.
Invariant: only the keyspace that holds the most loses changes early.
"""

import math
from bisect import bisect_right
from collections import deque
from itertools import islice

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import MIB
from kvstore.base.position import Position
from kvstore.operations import Change, Delta
from kvstore.server.service.watch.deltas import OVERHEAD_BYTES, PAGE_BYTES, between, lowest, size_of

BYTES_MAX = 16 * MIB
KEEP_SECONDS = 10.0
SKIPPED_BYTES = 32  # of a page, for passing over a change

_Chain = deque[tuple[Delta, int]]
"""The deltas of one key range with their sizes, by ascending `upto`."""


class Recent:
    def __init__(self, bytes_max: float = math.inf) -> None:
        self._bytes_max = min(BYTES_MAX, bytes_max)
        self.size = 0
        self._chains: dict[int, dict[tuple[bytes, bytes], _Chain]] = {}  # by keyspace and range
        self._order: dict[int, deque[tuple[float, tuple[bytes, bytes]]]] = {}  # by keyspace, oldest first
        self._sizes: dict[int, int] = {}

    def add(self, keyspace: int, delta: Delta, now: float) -> None:
        size = OVERHEAD_BYTES + len(delta.start) + len(delta.end) + size_of(delta.changes)
        if size > self._bytes_max:
            return  # it would displace everything, and then itself; watchers read it from history
        bounds = (delta.start, delta.end)
        chains = self._chains.setdefault(keyspace, {})
        chain = chains.get(bounds)
        if chain is None:
            chain = chains[bounds] = deque()
        elif delta.upto <= chain[-1][0].upto:
            return
        chain.append((delta, size))
        self._order.setdefault(keyspace, deque()).append((now, bounds))
        self._sizes[keyspace] = self._sizes.get(keyspace, 0) + size
        self.size += size
        self._expire(keyspace, now)
        while self.size > self._bytes_max:
            self._drop_oldest(max(self._sizes, key=self._sizes.__getitem__))

    def trim(self, now: float) -> None:
        for keyspace in list(self._order):
            self._expire(keyspace, now)

    def _expire(self, keyspace: int, now: float) -> None:
        order = self._order[keyspace]
        while order and now - order[0][0] > KEEP_SECONDS:
            self._drop_oldest(keyspace)

    def _drop_oldest(self, keyspace: int) -> None:
        _, bounds = self._order[keyspace].popleft()
        chains = self._chains[keyspace]
        _, size = chains[bounds].popleft()
        self.size -= size
        self._sizes[keyspace] -= size
        if not chains[bounds]:
            del chains[bounds]
            if not chains:
                del self._chains[keyspace], self._order[keyspace], self._sizes[keyspace]

    def after(self, keyspace: int, position: Position, low: bytes, high: bytes) -> list[Delta]:
        """About a page of deltas that continue the position and overlap [low, high), clipped to the position.

        The changes of other keys cost little, so that a narrow watch overtakes a busy shard in few pages.
        """
        found = []
        budget = PAGE_BYTES
        for bounds, chain in self._chains.get(keyspace, {}).items():
            if not overlap(*bounds, low, high) or (after := lowest(position, *bounds)) is None:
                continue
            start, end = own = overlap(*bounds, position.start, position.end) or bounds
            upto = after
            changes: list[Change] = []
            for delta, size in islice(chain, bisect_right(chain, after, key=lambda one: one[0].upto), None):
                if delta.after > upto or budget <= 0:
                    break
                wanted = delta.changes if own == bounds else between(delta.changes, start, end)
                changes += [one for one in wanted if one.revision > upto]
                upto = delta.upto
                skipped = len(delta.changes) - len(wanted)
                budget -= OVERHEAD_BYTES + size_of(wanted) + SKIPPED_BYTES * skipped if skipped else size
            if upto > after:
                found.append(Delta(start, end, after, upto, changes))
        return found
