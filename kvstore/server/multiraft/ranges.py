"""Finds the groups that occupy a key range on this node, in memory or on disk."""

from collections.abc import Sequence

from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.state.shard_meta import decode_meta


def overlapping(core: MultiRaftCore, group: int, start: bytes, end: bytes) -> Sequence[int]:
    """Other groups with a live, installing or deleting range that overlaps [start, end). The store's incomplete ranges
    are not enough: an installation starts before it is listed there, and loads sessions afterwards."""
    ranges = list(core.environment.state_store.incomplete().items())
    for replica in core.replicas.values():
        if replica.state is not None:
            ranges.append((replica.group, (replica.state.descriptor.start, replica.state.descriptor.end)))
        elif replica.installing:
            ranges.append((replica.group, replica.installing))
    return sorted({other for other, (low, high) in ranges if other != group and low < end and start < high})


def flushed_overlapping(core: MultiRaftCore, group: int, start: bytes, end: bytes) -> Sequence[int]:
    """Other groups whose flushed range overlaps [start, end). Crash recovery replays from that state, so no other group
    may write to the range until they are flushed again."""
    found = []
    for other, image in core.environment.state_store.shards().items():
        if other != group:
            descriptor = decode_meta(image.meta).descriptor
            if descriptor.start < end and start < descriptor.end:
                found.append(other)
    return found
