"""Divides the apply budget of an overloaded node equally between keyspaces, however many shards each has.

A keyspace that asks for more than its part waits longer, so admission control shrinks only its own shards' queues.

Invariant: within a keyspace, groups keep their order. A keyspace saves up no credit while it is idle.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator


class FairTurns:
    def __init__(self) -> None:
        self._served: dict[int, int] = {}  # operations, by waiting keyspace

    def order(self, waiting: Iterable[tuple[int, int]], budget: Callable[[], int]) -> Iterator[int]:
        """Yield the groups of (group, keyspace) pairs, always from the least served keyspace.

        A turn costs the amount by which `budget()` has fallen when the caller asks for the next group.
        """
        queues: dict[int, deque[int]] = {}
        for group, keyspace in waiting:
            if keyspace not in queues:
                queues[keyspace] = deque()
            queues[keyspace].append(group)
        least = min((self._served[keyspace] for keyspace in queues if keyspace in self._served), default=0)
        self._served = served = {keyspace: self._served.get(keyspace, least) - least for keyspace in queues}
        turns = sorted((operations, keyspace) for keyspace, operations in served.items())
        while turns:
            _, keyspace = heapq.heappop(turns)
            before = budget()
            yield queues[keyspace].popleft()
            served[keyspace] += max(1, before - budget())
            if queues[keyspace]:
                heapq.heappush(turns, (served[keyspace], keyspace))
