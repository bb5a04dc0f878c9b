"""The numbers by which placement decides, with their bounds: what `kvctl settings` shows and sets.

Invariant: a Thresholds that exists is within its bounds; an unknown name or a value out of bounds is `Invalid`.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from kvstore.base.errors import Invalid
from kvstore.base.limits import DEAD_AFTER_SECONDS, MIB, SNAPSHOT_BYTES_PER_SECOND

META_VOTERS_MAX = 5
"""More voters make the meta group slower and hardly safer: five survive the loss of two nodes."""


def meta_voters(nodes: int) -> int:
    """How many voters the meta group has, of so many nodes: odd, up to five. With two nodes it is two: one voter alone
    would lose the cluster's records with its disk."""
    return META_VOTERS_MAX if nodes >= META_VOTERS_MAX else max(1, min(3, nodes))


class Thresholds(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of the whole cluster. Loads are operations a second at a shard's leader."""

    dead_after_seconds: Annotated[float, Meta(ge=1, le=86_400)] = float(DEAD_AFTER_SECONDS)
    """A node that is down for longer is taken for lost, and its replicas are replaced. Shorter outages are cheaper to
    wait out than to copy everything."""
    replication_factor: Annotated[int, Meta(ge=1, le=7)] = 3
    rebalance: bool = True
    """False: only repair, drain and spread move anything; shards are split, and not merged."""
    split_bytes: Annotated[int, Meta(ge=1 * MIB, le=4096 * MIB)] = 64 * MIB
    split_load: Annotated[int, Meta(ge=10, le=1_000_000_000)] = 100_000
    """About what the leader of one shard can do on a small machine. Halves make for half as full frames, entries and
    rounds of reads, so a split by load pays only where a leader is used up."""
    merge_bytes: Annotated[int, Meta(ge=0, le=2048 * MIB)] = 16 * MIB
    """Neighbours that together have less (and less than a quarter of split_bytes), and do less than half of split_load,
    become one; 0 = never."""
    merge_after_seconds: Annotated[float, Meta(ge=0, le=31_536_000)] = 3_600.0
    """A shard that has been split or merged is left as it is for so long: it was split for a reason, and what is loaded
    into it may be on its way."""
    operators_max: Annotated[int, Meta(ge=1, le=1_000)] = 64
    receiving_max: Annotated[int, Meta(ge=1, le=100)] = 2
    """Replicas on their way to one node. A snapshot fills a connection; more at once only delay each other."""
    sending_max: Annotated[int, Meta(ge=1, le=100)] = 2
    """Replicas on their way from one node, which is the leader of their shards."""
    snapshot_bytes_per_second: Annotated[int, Meta(ge=1 * MIB, le=16_384 * MIB)] = SNAPSHOT_BYTES_PER_SECOND
    """What each node sends of replicas on their way, all together. One that takes longer than ten minutes is given up:
    at the least rate that is a shard of 600 MiB."""
    transfers_max: Annotated[int, Meta(ge=1, le=1_000)] = 8
    """Leaderships on their way, in all: each is a pause of a few milliseconds for its shard."""
    disk_used_max: Annotated[float, Meta(gt=0, le=1)] = 0.9
    """A node with a larger part of its disk in use receives nothing."""
    balance_tolerance: Annotated[float, Meta(ge=0.01, le=1)] = 0.05
    """How far counts may be from their share before something is moved."""
    load_tolerance: Annotated[float, Meta(ge=0.05, le=10)] = 0.2
    load_ignored: Annotated[int, Meta(ge=0, le=1_000_000_000)] = 500
    """Differences of load below this move nothing: they come and go."""
    rest_seconds: Annotated[float, Meta(ge=0, le=3_600)] = 30.0
    """How long a shard that was moved for its load, or whose operator failed, is left alone by balancing; by repair and
    drain, too, if it was an operator of theirs that failed."""

    @property
    def merged_bytes_max(self) -> int:
        """Far enough below what is split again, whatever was set."""
        return min(self.merge_bytes, self.split_bytes // 4)


DEFAULTS = Thresholds()
NAMES = tuple(field.name for field in msgspec.structs.fields(Thresholds))


def changed(thresholds: Thresholds, changes: dict[str, Any]) -> Thresholds:
    """With the changes. Raises Invalid."""
    unknown = sorted(set(changes) - set(NAMES))
    if unknown:
        raise Invalid(f"there is no setting {unknown[0]!r}; valid settings: {', '.join(NAMES)}")
    whole = {name: int(value) for name, value in changes.items() if type(value) is float and value.is_integer()}
    try:  # 3.0 is an integer in JSON
        return msgspec.convert(msgspec.structs.asdict(thresholds) | changes | whole, Thresholds)
    except msgspec.ValidationError as error:
        raise Invalid(f"invalid setting value: {error}") from None
