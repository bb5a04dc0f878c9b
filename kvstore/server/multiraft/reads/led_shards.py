"""Finds the shard of a key among those that this node leads.

Invariant: a key lies within the descriptor of the entry found for it. The replica may have changed since the entry was
           made, so callers compare the descriptor or its version when they use it.
"""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass

from kvstore.base.shards import ShardDescriptor, user_bounds
from kvstore.server.replica.replica import Replica


@dataclass(slots=True, eq=False)
class LedShard:
    replica: Replica
    descriptor: ShardDescriptor


_Table = tuple[list[bytes], list[LedShard | None]]
"""Sorted bounds in user keys, and the owners of the ranges before, between and after them."""


class LedShards:
    def __init__(self) -> None:
        self._keyspace_of: dict[int, int] = {}  # by group
        self._shards: dict[int, dict[int, LedShard]] = {}  # by keyspace and group
        self._tables: dict[int, _Table] = {}  # by keyspace; built on demand

    def update(self, replica: Replica) -> None:
        """Call when `replica.leads` has changed."""
        self.drop(replica.group)
        if (descriptor := replica.leads) is not None:
            self._keyspace_of[replica.group] = descriptor.keyspace
            self._shards.setdefault(descriptor.keyspace, {})[replica.group] = LedShard(replica, descriptor)
            self._tables.pop(descriptor.keyspace, None)

    def drop(self, group: int) -> None:
        if (keyspace := self._keyspace_of.pop(group, None)) is not None:
            self._tables.pop(keyspace, None)
            del self._shards[keyspace][group]
            if not self._shards[keyspace]:
                del self._shards[keyspace]

    def locate(self, keyspace: int, keys: list[bytes]) -> list[LedShard | None]:
        """The shard of each user key, or None if this node does not lead it."""
        table = self._tables.get(keyspace)
        if table is None:
            if keyspace not in self._shards:
                return [None] * len(keys)
            table = self._tables[keyspace] = _table_of(self._shards[keyspace].values())
        bounds, owners = table
        return [owners[bisect_right(bounds, key)] for key in keys]


def _table_of(shards: Iterable[LedShard]) -> _Table:
    bounds: list[bytes] = []
    owners: list[LedShard | None] = [None]
    for shard in sorted(shards, key=lambda shard: shard.descriptor.start):
        start, end = user_bounds(shard.descriptor)
        if bounds and start < bounds[-1]:
            continue  # a split or merge is only partly recorded
        bounds.append(start)
        owners.append(shard)
        if not end:
            break
        bounds.append(end)
        owners.append(None)
    return bounds, owners
