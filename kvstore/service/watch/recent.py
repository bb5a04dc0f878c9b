"""The last few seconds of changes of watched shards, in memory.

They spare most reads of history, and bridge short delays in keyspaces that have none.

Invariant: the buffer holds at most BYTES_MAX, over all keyspaces.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from itertools import islice

from kvstore.base.limits import MIB
from kvstore.base.position import Position
from kvstore.operations import Change, Delta
from kvstore.service.watch.deltas import OVERHEAD_BYTES, PAGE_BYTES, lowest, size_of

BYTES_MAX = 16 * MIB
KEEP_SECONDS = 10.0

_Chain = deque[tuple[Delta, int]]
"""The deltas of one key range with their sizes, by ascending `upto`."""


class Recent:
    def __init__(self) -> None:
        self.size = 0
        self._chains: dict[int, dict[tuple[bytes, bytes], _Chain]] = {}  # by keyspace and range
        self._order: deque[tuple[float, int, tuple[bytes, bytes]]] = deque()

    def add(self, keyspace: int, delta: Delta, now: float) -> None:
        bounds = (delta.start, delta.end)
        chains = self._chains.setdefault(keyspace, {})
        chain = chains.get(bounds)
        if chain is None:
            chain = chains[bounds] = deque()
        elif delta.upto <= chain[-1][0].upto:
            return
        size = OVERHEAD_BYTES + len(delta.start) + len(delta.end) + size_of(delta.changes)
        chain.append((delta, size))
        self._order.append((now, keyspace, bounds))
        self.size += size
        self.trim(now)

    def trim(self, now: float) -> None:
        while self._order and (self.size > BYTES_MAX or now - self._order[0][0] > KEEP_SECONDS):
            _, keyspace, bounds = self._order.popleft()
            chains = self._chains[keyspace]
            self.size -= chains[bounds].popleft()[1]
            if not chains[bounds]:
                del chains[bounds]
                if not chains:
                    del self._chains[keyspace]

    def after(self, keyspace: int, position: Position, low: bytes, high: bytes) -> list[Delta]:
        """About a page of deltas that continue the position and overlap [low, high). They are not clipped."""
        found = []
        budget = PAGE_BYTES
        for (start, end), chain in self._chains.get(keyspace, {}).items():
            if b"" < end <= low or b"" < high <= start or (after := lowest(position, start, end)) is None:
                continue
            upto = after
            changes: list[Change] = []
            for delta, size in islice(chain, bisect_right(chain, after, key=lambda one: one[0].upto), None):
                if delta.after > upto or budget <= 0:
                    break
                changes += [one for one in delta.changes if one.revision > upto]
                upto = delta.upto
                budget -= size
            if upto > after:
                found.append(Delta(start, end, after, upto, changes))
        return found
