"""The sizes at which a keyspace's shards split and merge.

Shards spread work over nodes, but each one also divides the batches. With automatic sizing, a keyspace therefore splits
early until it has a shard per node, and then lets its shards grow with its data.

Invariant: a merged shard is below a quarter of the split size. That size depends on the keyspace's total, which splits
           and merges do not change, so neither undoes the other.
Invariant: early splits end below two shards per node, and merges above `merge_bytes` stop at two shards per node.
Called by: schedulers/split, schedulers/merge.
"""

from kvstore.server.meta.settings import AUTOMATIC_SPLIT_BYTES_MAX, MERGE_DIVISOR
from kvstore.server.placement.model.view import View


def split_bytes(view: View, keyspace: int) -> int:
    """The size at which a shard splits: when automatic, twice a node's share of the keyspace, within bounds."""
    least, nodes = view.thresholds.split_bytes, max(1, view.homes)
    if "split_bytes" not in view.automatic or view.keyspace_shards[keyspace] < nodes:
        return least
    return max(least, min(2 * view.keyspace_bytes[keyspace] // nodes, AUTOMATIC_SPLIT_BYTES_MAX))


def merge_bytes(view: View, keyspace: int) -> int:
    """The combined size below which neighbours merge."""
    remaining = view.keyspace_shards[keyspace] - len(view.merge_targets)  # at least, once the running merges end
    if "merge_bytes" not in view.automatic or remaining <= 2 * view.homes:
        return view.thresholds.merged_bytes_max
    return split_bytes(view, keyspace) // MERGE_DIVISOR
