"""Raises a recovered shard's revision past those that its lost replicas may have issued.

Invariant: the kept log replays with its original revisions, since its compare-and-set operations depend on them. The
           revision therefore rises in a final entry, or in the image if the shard is frozen and ignores writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from zlib import crc32

import msgspec

from kvstore.base.limits import REVISION_RESTORED_MAX
from kvstore.base.shards import user_bounds
from kvstore.operations import Restore
from kvstore.recovery.replay import entries_after
from kvstore.state.command import DecodedWrite, decode_payload
from kvstore.state.shard_meta import decode_meta, encode_meta
from kvstore.storage.protocol import GroupLog, ShardImage

REVISION_STEP = 10**13
"""Three years at 100,000 writes per second. Also covers the jump of a backup restore that every survivor missed."""


def raised(revision: int) -> int:
    """Near the limit, half of the remaining revisions are left for future writes."""
    return revision + max(0, min(REVISION_STEP, (REVISION_RESTORED_MAX - revision) // 2))


def raised_image(image: ShardImage, seen: int) -> ShardImage:
    """The image of a frozen shard, with a revision well past `seen`."""
    meta = decode_meta(image.meta)
    revision = max(meta.revision, raised(seen))
    return msgspec.structs.replace(image, meta=encode_meta(msgspec.structs.replace(meta, revision=revision)))


def raising_operation(image: ShardImage, log: GroupLog, seen: int, new_cluster: str) -> Restore | None:
    """The operation to append, or None if an earlier run of this plan appended it. Raises DamagedRecord."""
    marker = crc32(new_cluster.encode())  # a write without a session has no other use for its sequence number
    meta = decode_meta(image.meta)
    highest = max(seen, meta.revision)
    for restore in _restores(log, image.applied_index):
        if restore.seq == marker and not restore.records:
            return None
        highest = max(highest, restore.revision)
    return Restore(marker, user_bounds(meta.descriptor)[0], raised(highest), [])


def _restores(log: GroupLog, applied: int) -> Iterator[Restore]:
    for entry in entries_after(log, applied):
        for write in decode_payload(entry.data).writes if entry.data else ():
            yield from (one for one in DecodedWrite.decode(write).operations if isinstance(one, Restore))
