"""Keys of the replicated state that is stored beside users' records.

A *plane* holds state that belongs to a key, such as its TTL. Its records are ordinary records under the plane's byte
followed by the full key. They follow their key range through flushes, snapshots, splits and merges, like the data.

A *history block* holds the changes of consecutive revisions of one shard. Blocks are immutable, and both halves of a
split share them. A shard's image lists the blocks that it needs, and the store deletes those that no image lists.

Invariant: no keyspace number begins with one of these bytes.
"""

from __future__ import annotations

import struct

TIMERS = b"\xf0"
PLANES = (TIMERS,)
HISTORY = b"\xfe"

BlockRange = tuple[int, int, int]
"""(origin, after, upto): the blocks that shard `origin` wrote, with a last revision in (after, upto]."""

_BLOCK = struct.Struct(">cQQ")


def block_key(origin: int, last_revision: int) -> bytes:
    return _BLOCK.pack(HISTORY, origin, last_revision)


def block_bounds(origin: int, after: int, upto: int) -> tuple[bytes, bytes]:
    """[start, end) of the keys of a BlockRange."""
    return block_key(origin, after + 1), block_key(origin, upto + 1)
