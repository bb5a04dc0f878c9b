"""The cluster-wide placement settings and their bounds, as shown and changed by `kvctl settings`.

Invariant: `changed` validates every update; an unknown name or an out-of-range value raises Invalid.
"""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from kvstore.base.errors import Invalid
from kvstore.base.limits import DEAD_AFTER_SECONDS, GIB, MIB, SNAPSHOT_BYTES_PER_SECOND

META_VOTERS_MAX = 5
"""More voters make the meta group slower and hardly safer: five survive the loss of two nodes."""
AUTOMATIC_SPLIT_BYTES_MAX = GIB
"""Bounds the time to move one shard: 16 seconds at the default snapshot rate."""
MERGE_DIVISOR = 4  # the split size divided by the largest size that a merge may produce


def meta_voters(nodes: int) -> int:
    """Return the meta group's voter count for a cluster size: odd and at most five, except that two nodes get two
    voters so that the records survive the loss of a disk."""
    return META_VOTERS_MAX if nodes >= META_VOTERS_MAX else max(1, min(3, nodes))


class Thresholds(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Cluster-wide settings. Load is measured in operations per second on a shard's leader."""

    dead_after_seconds: Annotated[float, Meta(ge=1, le=86_400)] = float(DEAD_AFTER_SECONDS)
    """A node that is down for longer is considered lost, and its replicas are replaced. Waiting out a shorter outage
    is cheaper than copying the data."""
    replication_factor: Annotated[int, Meta(ge=1, le=7)] = 3
    """Voters per shard."""
    rebalance: bool = True
    """If false, automatic balancing and merging stop. Repair, drain, spread, split and scatter continue."""
    regroup: bool = True
    """Keeps shards on few sets of nodes, so that two failures rarely stop a shard, but repairs and load balancing are
    slower. If false, replicas move without regard to the other nodes of their shard."""
    split_bytes: Annotated[int, Meta(ge=1 * MIB, le=4096 * MIB)] = 64 * MIB
    """Unless set explicitly, this and merge_bytes are lower bounds; see placement/model/shard_size."""
    split_load: Annotated[int, Meta(ge=10, le=1_000_000_000)] = 100_000
    """Roughly the capacity of one shard leader on a small machine. A split halves the size of frames, entries and
    read batches, so it pays off only when the leader is saturated."""
    merge_bytes: Annotated[int, Meta(ge=0, le=2048 * MIB)] = 16 * MIB
    """Adjacent shards are merged if their combined size is below both this and a quarter of split_bytes, and their
    combined load is below half of split_load. 0 disables merging."""
    merge_after_seconds: Annotated[float, Meta(ge=0, le=31_536_000)] = 3_600.0
    """Minimum time between a split or merge and an automatic merge. A pre-split shard may still be awaiting its
    data."""
    operators_max: Annotated[int, Meta(ge=1, le=1_000)] = 64
    """Concurrent operators in the cluster."""
    receiving_max: Annotated[int, Meta(ge=1, le=100)] = 2
    """Concurrent incoming replicas per node. One snapshot saturates a connection, so more only delay each other."""
    sending_max: Annotated[int, Meta(ge=1, le=100)] = 2
    """Concurrent outgoing replicas per node. The shard's leader is the sender."""
    snapshot_bytes_per_second: Annotated[int, Meta(ge=1 * MIB, le=16_384 * MIB)] = SNAPSHOT_BYTES_PER_SECOND
    """Total outgoing snapshot bandwidth per node. A snapshot times out after 10 minutes plus a second per MiB."""
    transfers_max: Annotated[int, Meta(ge=1, le=1_000)] = 8
    """Concurrent leader transfers in the cluster. Each pauses its shard for a few milliseconds."""
    disk_used_max: Annotated[float, Meta(gt=0, le=1)] = 0.9
    """A node whose disk usage exceeds this fraction receives no replicas."""
    balance_tolerance: Annotated[float, Meta(ge=0.01, le=1)] = 0.05
    """Allowed relative deviation of a node's replica and leader counts from their targets."""
    load_tolerance: Annotated[float, Meta(ge=0.05, le=10)] = 0.2
    """Allowed relative excess of a node's load over the mean."""
    load_ignored: Annotated[int, Meta(ge=0, le=1_000_000_000)] = 500
    """Load differences below this are treated as noise."""
    rest_seconds: Annotated[float, Meta(ge=0, le=3_600)] = 30.0
    """Cooldown for balancing after a shard was moved for load or its operator failed. Repair and drain wait only
    after one of their own operators failed."""

    @property
    def merged_bytes_max(self) -> int:
        """The effective merge threshold, capped so that a merged shard is not split again soon."""
        return min(self.merge_bytes, self.split_bytes // MERGE_DIVISOR)


DEFAULTS = Thresholds()
NAMES = tuple(field.name for field in msgspec.structs.fields(Thresholds))


def changed(thresholds: Thresholds, changes: dict[str, Any]) -> Thresholds:
    """Return a validated copy with the changes applied. Raises Invalid."""
    unknown = sorted(set(changes) - set(NAMES))
    if unknown:
        raise Invalid(f"there is no setting {unknown[0]!r}; valid settings: {', '.join(NAMES)}")
    whole = {name: int(value) for name, value in changes.items() if type(value) is float and value.is_integer()}
    try:  # 3.0 is an integer in JSON
        return msgspec.convert(msgspec.structs.asdict(thresholds) | changes | whole, Thresholds)
    except msgspec.ValidationError as error:
        raise Invalid(f"invalid setting value: {error}") from None
