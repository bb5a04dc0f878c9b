"""Keys of the replicated state that is stored beside users' records.

A *plane* holds state that belongs to a key, such as its TTL. Its records are ordinary records under the plane's byte
followed by the full key. They follow their key range through flushes, snapshots, splits and merges, like the data.

A *history block* holds the changes of consecutive revisions of one shard. Blocks are immutable, and both halves of a
split share them. A shard's image lists the blocks that it needs, and the store deletes those that no image lists.
The *parts* of a divided revision are stored directly after its block, so they lie in the same ranges. Parts that are
written before their revision is known are stored under EARLY plus a provisional one, and are listed separately.

Invariant: no keyspace number begins with one of these bytes. Data sorts before planes, and planes before blocks.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import itemgetter

TIMERS = b"\xf0"
LEASES = b"\xf3"
LEASE_TIMERS = b"\xf4"
KEY_LEASES = b"\xf5"
PLANES = (TIMERS, LEASES, LEASE_TIMERS, KEY_LEASES)
HISTORY = b"\xfe"
HISTORY_END = b"\xff"
EARLY = 1 << 62  # above every revision

BlockRange = tuple[int, int, int]
"""(origin, after, upto): the blocks that shard `origin` wrote, with a last revision in (after, upto]."""

_BLOCK = struct.Struct(">cQQ")
_START, _END = itemgetter(0), itemgetter(1)


def block_key(origin: int, last_revision: int) -> bytes:
    return _BLOCK.pack(HISTORY, origin, last_revision)


def block_origin(key: bytes) -> int:
    return int(_BLOCK.unpack_from(key)[1])


def part_key(origin: int, revision: int, number: int) -> bytes:
    return block_key(origin, revision) + number.to_bytes(4)


def early_parts(origin: int, provisional: int) -> BlockRange:
    return origin, EARLY + provisional - 1, EARLY + provisional


def every_block(origin: int) -> BlockRange:
    return origin, 0, 2 * EARLY


def block_bounds(origin: int, after: int, upto: int) -> tuple[bytes, bytes]:
    """[start, end) of the keys of a BlockRange."""
    return block_key(origin, after + 1), block_key(origin, upto + 1)


def plane_ranges(start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    """The range [start, end) of full keys, followed by the same range in each plane, in key order."""
    return [(plane + start, plane + end) for plane in (b"", *sorted(PLANES))]


def block_ranges(history: Iterable[BlockRange]) -> list[tuple[bytes, bytes]]:
    """The keys of these blocks as sorted, disjoint ranges."""
    merged: list[BlockRange] = []
    for origin, after, upto in sorted(set(history)):
        if merged and merged[-1][0] == origin and after <= merged[-1][2]:
            merged[-1] = (origin, merged[-1][1], max(upto, merged[-1][2]))
        elif after < upto:
            merged.append((origin, after, upto))
    return [block_bounds(*blocks) for blocks in merged]


def block_ranges_except(history: Iterable[BlockRange], kept: Iterable[BlockRange]) -> list[tuple[bytes, bytes]]:
    """Like `block_ranges`, without the keys of the kept blocks."""
    holes, left = block_ranges(kept), []
    for low, high in block_ranges(history):
        inside = holes[bisect_right(holes, low, key=_END) : bisect_left(holes, high, key=_START)]
        edges = [low, *chain.from_iterable(inside), high]
        left += [(start, end) for start, end in zip(edges[::2], edges[1::2], strict=True) if start < end]
    return left


def without_plane(key: bytes) -> bytes:
    """The full key that a plane record belongs to. Other keys are returned unchanged."""
    return key[1:] if key[:1] in PLANES else key


def in_ranges(key: bytes, ranges: Sequence[tuple[bytes, bytes]]) -> bool:
    """Whether one of the sorted, disjoint ranges contains `key`."""
    position = bisect_right(ranges, key, key=_START)
    return position > 0 and key < ranges[position - 1][1]
