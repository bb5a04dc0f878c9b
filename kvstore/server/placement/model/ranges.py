"""An index of shards by start key, for finding a key's shard, neighbours and shards that were merged away.

A shard's start key never changes and its id is never reused. So a shard has been merged away if another shard with a
higher version contains its start key (state/merge.is_over).

Invariant: contains exactly the view's shards that have a range. Shards in simulations may have none.
Called by: view.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping

from kvstore.server.placement.model.observed import ShardView

NEAREST = 16


class Ranges:
    def __init__(self, shards: Mapping[int, ShardView]) -> None:
        """`shards`: the view's shards by id; never modified here."""
        self._shards = shards
        self._starts: list[tuple[bytes, int]] = []  # (full key, id), sorted

    def add(self, shard: ShardView) -> None:
        """Index a shard that is not indexed yet."""
        if shard.end:
            insort(self._starts, (shard.start, shard.id))

    def drop(self, shard: ShardView) -> None:
        if shard.end:
            del self._starts[bisect_left(self._starts, (shard.start, shard.id))]

    def holder(self, key: bytes) -> ShardView | None:
        """Return the shard with the highest version among those reported to contain the full key."""
        candidates = [shard for shard in self._before(key + b"\0") if key < shard.end]
        return max(candidates, key=lambda one: one.version, default=None)

    def left_of(self, shard: ShardView) -> ShardView | None:
        """The neighbour that ends where this one begins."""
        same = (one for one in self._before(shard.start) if one.keyspace == shard.keyspace)
        return next((one for one in same if one.end == shard.start), None)

    def _before(self, key: bytes) -> Iterator[ShardView]:
        """Yield shards that start before the key, nearest first. Their ranges may overlap briefly, because reports
        arrive independently."""
        place = bisect_left(self._starts, (key, 0))
        for _, shard in reversed(self._starts[max(0, place - NEAREST) : place]):
            yield self._shards[shard]

    def within(self, shard: ShardView) -> Iterator[ShardView]:
        """Yield the other shards whose start keys lie in this shard's range."""
        place = bisect_left(self._starts, (shard.start, 0))
        while place < len(self._starts) and self._starts[place][0] < shard.end:
            other = self._shards[self._starts[place][1]]
            if other.id != shard.id:
                yield other
            place += 1
