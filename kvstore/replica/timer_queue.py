"""A shard's running timers in memory, by key and by deadline.

Timers are partitioned by key range into small heaps. No operation, not even a split or merge, touches more than one
partition's timers at a time, so a million of them never stall the event loop.

Invariant: a timer is either in the partition that covers its key, or taken.
Invariant: a heap's first item is live, and a heap holds at most about twice as many items as are live.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush

PARTITION_MAX = 2_048

Running = tuple[int, bytes, int]
"""(deadline, key, serial number)"""


class _Partition:
    __slots__ = ("heap", "live")

    def __init__(self, timers: Iterable[Running] = ()) -> None:
        self._fill(timers)

    def _fill(self, timers: Iterable[Running]) -> None:
        self.heap = list(timers)
        heapify(self.heap)
        self.live = {timer[1]: timer for timer in self.heap}

    def prune(self) -> None:
        if len(self.heap) > 2 * len(self.live) + 16:
            self._fill(self.live.values())
        heap, live = self.heap, self.live
        while heap and live.get(heap[0][1]) is not heap[0]:
            heappop(heap)


class TimerQueue:
    __slots__ = ("_bounds", "_partitions", "_taken")

    def __init__(self) -> None:
        self._partitions = [_Partition()]
        self._bounds: list[bytes] = []  # the first key of each partition but the first
        self._taken: dict[bytes, Running] = {}  # their expiry is being proposed

    def __len__(self) -> int:
        return len(self._taken) + sum([len(one.live) for one in self._partitions])

    def earliest(self) -> int | None:
        """The first deadline of the timers that are not taken."""
        return min([one.heap[0][0] for one in self._partitions if one.heap], default=None)

    def get(self, key: bytes) -> Running | None:
        return self._taken.get(key) or self._partitions[bisect_right(self._bounds, key)].live.get(key)

    def is_taken(self, key: bytes) -> bool:
        return key in self._taken

    def set(self, timer: Running) -> None:
        key = timer[1]
        self._taken.pop(key, None)
        partition = self._partitions[bisect_right(self._bounds, key)]
        partition.live[key] = timer
        heappush(partition.heap, timer)
        partition.prune()
        if len(partition.live) > PARTITION_MAX:
            self._cut(sorted(partition.live)[PARTITION_MAX // 2])

    def remove(self, key: bytes) -> None:
        self._taken.pop(key, None)
        at = bisect_right(self._bounds, key)
        partition = self._partitions[at]
        if partition.live.pop(key, None) is not None:
            partition.prune()
        if self._bounds and len(partition.live) <= PARTITION_MAX // 16:  # hand the few that remain to a neighbour
            del self._partitions[at], self._bounds[max(0, at - 1)]
            for timer in partition.live.values():
                self.set(timer)

    def take(self, now: int, limit: int) -> list[Running]:
        """Take timers that are due, roughly oldest first. They stay taken until set, removed or put back."""
        taken: list[Running] = []
        due = [one for one in self._partitions if one.heap and one.heap[0][0] <= now]
        for partition in sorted(due, key=lambda one: one.heap[0]):
            heap, live = partition.heap, partition.live
            while len(taken) < limit and heap and heap[0][0] <= now:
                timer = heappop(heap)
                if live.get(timer[1]) is timer:
                    self._taken[timer[1]] = live.pop(timer[1])
                    taken.append(timer)
            partition.prune()
        return taken

    def take_key(self, key: bytes) -> Running | None:
        """Take this key's timer, whether or not it is due."""
        if (timer := self.get(key)) is not None:
            self.remove(key)
            self._taken[key] = timer
        return timer

    def put_back(self, timers: Iterable[Running], deadline: int | None = None) -> None:
        """Undo `take` for those that are still taken, optionally with a later deadline."""
        for timer in timers:
            if self._taken.get(timer[1]) is timer:
                self.set(timer if deadline is None else (deadline, *timer[1:]))

    def split(self, key: bytes) -> TimerQueue:
        """Move the timers from `key` on to a new queue."""
        self.put_back(list(self._taken.values()))
        at = self._cut(key)
        right = TimerQueue()
        right._partitions, right._bounds = self._partitions[at + 1 :], self._bounds[at + 1 :]
        del self._partitions[at + 1 :], self._bounds[at:]
        return right

    def absorb(self, key: bytes, right: TimerQueue) -> None:
        """Take over the timers of the range that begins at `key`."""
        if right:
            right.put_back(list(right._taken.values()))
            self._partitions += right._partitions
            self._bounds += [key, *right._bounds]

    def dismantle(self) -> Iterator[None]:
        """Empty the queue now, and return steps that free its memory (`StateStore.free`)."""
        partitions, self._partitions, self._bounds, self._taken = self._partitions, [_Partition()], [], {}

        def steps() -> Iterator[None]:
            while partitions:
                partitions.pop()
                yield

        return steps()

    def _cut(self, key: bytes) -> int:
        """Begin a new partition at `key`, and return the index of the one before it."""
        at = bisect_right(self._bounds, key)
        timers = self._partitions[at].live.values()
        left, right = [one for one in timers if one[1] < key], [one for one in timers if one[1] >= key]
        self._partitions[at : at + 1] = [_Partition(left), _Partition(right)]
        self._bounds.insert(at, key)
        return at
