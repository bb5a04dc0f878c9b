"""Finds the groups that occupy a key range on this node, in memory or on disk."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.host.core import HostCore
from kvstore.state.shard_meta import decode_meta


def overlapping(core: HostCore, group: int, start: bytes, end: bytes) -> Sequence[int]:
    """Other groups whose range here meets [start, end): of a live replica, or of one whose data is being installed
    or deleted. What the store calls incomplete is not enough: an installation begins a moment before it is that,
    and ends, with the sessions that are loaded, well behind it."""
    ranges = list(core.environment.state_store.incomplete().items())
    for replica in core.replicas.values():
        if replica.state is not None:
            ranges.append((replica.group, (replica.state.descriptor.start, replica.state.descriptor.end)))
        elif replica.installing:
            ranges.append((replica.group, replica.installing))
    return sorted({other for other, (low, high) in ranges if other != group and low < end and start < high})


def flushed_overlapping(core: HostCore, group: int, start: bytes, end: bytes) -> Sequence[int]:
    """Other groups of which the disk says that they hold a part of [start, end). After a crash their replay begins
    there, so nothing may be written into the range by anybody else before they are flushed again."""
    found = []
    for other, image in core.environment.state_store.shards().items():
        if other != group:
            descriptor = decode_meta(image.meta).descriptor
            if descriptor.start < end and start < descriptor.end:
                found.append(other)
    return found
