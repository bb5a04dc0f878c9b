"""Prepares a large entry for apply, by loading the records that it names into the cache.

Invariant: loading changes no state, and no result depends on it. It may be abandoned after any step.
"""

from collections.abc import Iterator

from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.operations.traits import named_keys
from kvstore.server.state.command import Decoded
from kvstore.storage.protocol import StateStore
from raft import Entry

FEW_KEYS = 256  # reading these during apply takes about a slice, and less time in total


class Loading:
    __slots__ = ("_steps", "decoded", "entry")

    def __init__(self, entry: Entry, decoded: Decoded, shard: ShardDescriptor, store: StateStore) -> None:
        self.entry = entry
        self.decoded = decoded
        # The keys of another shard epoch may lie in a range that this node does not hold.
        writes = [one for one in decoded[2] if one.write.version == shard.version]
        keys, _ = named_keys([operation for one in writes for operation in one.operations])
        prefix = keyspace_prefix(shard.keyspace)
        self._steps: Iterator[None] = store.preload([prefix + key for key in keys] if len(keys) > FEW_KEYS else ())

    def step(self) -> bool:
        """Load some records. Returns False once few or none were left."""
        return next(self._steps, True) is None
