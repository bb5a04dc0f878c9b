"""Raises a recovered shard's revision past those that its lost replicas may have issued.

Invariant: the kept log replays with its original revisions, since its compare-and-set operations depend on them. The
           revision therefore rises in a final entry, or in the image if the shard is frozen and ignores writes.
"""

import time
from collections.abc import Iterator
from zlib import crc32

import msgspec

from kvstore.base.limits import REVISION_RESTORED_MAX
from kvstore.base.revision_floor import floor_above
from kvstore.base.shards import user_bounds
from kvstore.operations import Restore
from kvstore.server.recovery.replay import entries_after
from kvstore.server.state.command import DecodedWrite, decode_payload
from kvstore.server.state.shard_meta import decode_meta, encode_meta
from kvstore.storage.protocol import GroupLog, ShardImage


def raised(revision: int, seen_ms: int) -> int:
    """Near the limit, half of the remaining revisions are left for future writes."""
    floor = floor_above(revision, seen_ms, time.time_ns() // 1_000_000)
    return min(floor, revision + max(0, (REVISION_RESTORED_MAX - revision) // 2))


def raised_image(image: ShardImage, seen: int, seen_ms: int) -> ShardImage:
    """The image of a frozen shard, with a revision well past `seen`."""
    meta = decode_meta(image.meta)
    revision = max(meta.revision, raised(seen, seen_ms))
    return msgspec.structs.replace(image, meta=encode_meta(msgspec.structs.replace(meta, revision=revision)))


def raising_operation(image: ShardImage, log: GroupLog, seen: int, seen_ms: int, new_cluster: str) -> Restore | None:
    """The operation to append, or None if an earlier run of this plan appended it. Raises DamagedRecord."""
    marker = crc32(new_cluster.encode())  # a write without a session has no other use for its sequence number
    meta = decode_meta(image.meta)
    highest = max(seen, meta.revision)
    for restore in _restores(log, image.applied_index):
        if restore.seq == marker and not restore.records:
            return None
        highest = max(highest, restore.revision)
    return Restore(marker, user_bounds(meta.descriptor)[0], raised(highest, seen_ms), [])


def _restores(log: GroupLog, applied: int) -> Iterator[Restore]:
    for entry in entries_after(log, applied):
        for write in decode_payload(entry.data).writes if entry.data else ():
            yield from (one for one in DecodedWrite.decode(write).operations if isinstance(one, Restore))
