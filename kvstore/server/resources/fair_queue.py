"""A queue in which keyspaces get equal time, however many items each has and however long those take.

Invariant: within a keyspace, items keep their order. A keyspace saves up no credit while it is idle.
"""

import heapq
from collections import deque
from collections.abc import Hashable
from itertools import count

Keyspace = Hashable  # its number or its name, or whatever else tells whose an item is


class FairQueue[T]:
    """Each `pop` is followed by one `charge`. Items may be added in between."""

    __slots__ = ("_arrivals", "_current", "_items", "_least", "_order", "_size")

    def __init__(self) -> None:
        self._items: dict[Keyspace, deque[T]] = {}  # only that of `_current` can be empty
        self._order: list[tuple[float, int, Keyspace]] = []  # a heap of all but `_current`, by what they have used
        self._arrivals = count()  # breaks ties
        self._current: Keyspace | None = None
        self._least = 0.0  # what the keyspace of the last `pop` had used
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, keyspace: Keyspace, item: T, *, first: bool = False) -> None:
        """`first` puts it before the other items of its keyspace."""
        if (items := self._items.get(keyspace)) is None:
            items = self._items[keyspace] = deque()
            heapq.heappush(self._order, (self._least, next(self._arrivals), keyspace))
        items.insert(0 if first else len(items), item)
        self._size += 1

    def pop(self) -> T:
        """The next item of the keyspace that has used least."""
        assert self._current is None
        self._least, _, keyspace = heapq.heappop(self._order)
        self._current = keyspace
        self._size -= 1
        return self._items[keyspace].popleft()

    def charge(self, used: float) -> None:
        """Record what the last item used."""
        keyspace, self._current = self._current, None
        assert keyspace is not None
        if self._items[keyspace]:
            heapq.heappush(self._order, (self._least + used, next(self._arrivals), keyspace))
        else:
            del self._items[keyspace]
