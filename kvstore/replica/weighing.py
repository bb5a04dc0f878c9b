"""Finds the cost of a frame of mutations at the leader, which can see how many keys a range holds.

Invariant: weighing reads at most PROBED_KEYS_MAX keys, and no values, whatever the frame holds.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import FRAME_COST_MAX
from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.operations import Mutation, traits
from kvstore.replica.admission import WINDOW_FIRST
from kvstore.storage.protocol import StateStore

PROBED_KEYS_MAX = FRAME_COST_MAX
PROBE_KEYS_MIN = 8  # charged for each range, since finding its start takes time too


def weigh(operations: Sequence[Mutation], store: StateStore, shard: ShardDescriptor) -> int:
    """The cost without the term for bytes. A range that cannot be counted is taken to be as large as it may be."""
    prefix, left = keyspace_prefix(shard.keyspace), PROBED_KEYS_MAX

    def keys_in(start: bytes, end: bytes, limit: int) -> int:
        nonlocal left
        low, high = max(prefix + start, shard.start), min(prefix + end, shard.end) if end else shard.end
        if low >= high:
            return 0
        if left <= 0:
            return limit
        try:
            found, last = store.live_keys(low, high, limit=(probed := min(limit, left)))
        except DamagedRecord:  # applying the entry reports it
            return limit
        left -= max(PROBE_KEYS_MIN, len(found) if last is None else probed)
        return min(limit, len(found)) if last is None else limit

    return min(traits.cost(operations, 0, keys_in), WINDOW_FIRST)
