"""Which shard holds a key, who its neighbours are, and who is over: an index of the shards by their starts.

A shard's start never changes as long as it lives, and its id never comes again; so what a merge has ended is known by
another shard of a higher version that holds its start (state/merge.is_over).

Invariant: holds exactly the shards of the view that have a range; on paper they may have none.
Called by: view.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.placement.model.view import ShardView


NEAREST = 16


class Ranges:
    def __init__(self, shards: Mapping[int, ShardView]) -> None:
        """`shards`: the view's, by id; read only."""
        self._shards = shards
        self._starts: list[tuple[bytes, int]] = []  # (full key, id), sorted

    def add(self, shard: ShardView) -> None:
        """A shard that was not there."""
        if shard.end:
            insort(self._starts, (shard.start, shard.id))

    def drop(self, shard: ShardView) -> None:
        if shard.end:
            del self._starts[bisect_left(self._starts, (shard.start, shard.id))]

    def holder(self, key: bytes) -> ShardView | None:
        """Of a full key: of those that were reported with it the one of the highest version."""
        able = [shard for shard in self._before(key + b"\0") if key < shard.end]
        return max(able, key=lambda one: one.version, default=None)

    def left_of(self, shard: ShardView) -> ShardView | None:
        """The neighbour that ends where this one begins."""
        same = (one for one in self._before(shard.start) if one.keyspace == shard.keyspace)
        return next((one for one in same if one.end == shard.start), None)

    def _before(self, key: bytes) -> Iterator[ShardView]:
        """Shards that start before the key, the nearest first. Reports come one by one, so what the nearest say of
        their ends may contradict each other for a moment."""
        place = bisect_left(self._starts, (key, 0))
        for _, shard in reversed(self._starts[max(0, place - NEAREST) : place]):
            yield self._shards[shard]

    def within(self, shard: ShardView) -> Iterator[ShardView]:
        """The other shards whose starts it holds."""
        place = bisect_left(self._starts, (shard.start, 0))
        while place < len(self._starts) and self._starts[place][0] < shard.end:
            other = self._shards[self._starts[place][1]]
            if other.id != shard.id:
                yield other
            place += 1
