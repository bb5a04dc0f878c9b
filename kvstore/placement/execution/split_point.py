"""Where a shard is to be cut: in the middle of its data or of its load, at a key that parts no group; and how much is
left of a cut.

The keys are walked in slices, about a millisecond each, between which everybody else has their turn: that costs a
fraction of what it took to write them, and no counter has to be kept for it. What changes under the walk makes the
result a little wrong, which does no harm: it is an estimate by nature.

The middle of the load is told by the keys that the shard was lately asked for (replica/key_sample).

Invariant: a cut that is given lies inside the shard and is legal, and both halves held a key, or were asked for one,
           when it was looked at.
Called by: shard_split; large_groups (record_sizes).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.key_groups import group_end, group_of
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES, KIB, MIB
from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.storage.protocol import StateStore

MEASURED_BYTES_MAX = 512 * MIB
SLICE_KEYS = 400
SLICE_BYTES = 256 * KIB
SAMPLE_KEYS_MIN = 64
LOAD_PART_MAX = 0.75
"""Of the load, that the busier half may have. A split is paid for with smaller frames, entries and rounds of reads: it
has to take a good part of the work away."""

GiveWay = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Cut:
    """`key` (full) begins the right half; `left_bytes` of keys and values lie before it."""

    key: bytes
    left_bytes: int


async def measure_left(
    store: StateStore, descriptor: ShardDescriptor, key: bytes, data_bytes: int, give_way: GiveWay
) -> int:
    """Bytes of keys and values in front of a cut; half of all where that would take too long to find out."""
    total = 0
    async for _, size in record_sizes(store, descriptor.start, key, give_way):
        total += size
        if total > MEASURED_BYTES_MAX:
            return max(total, data_bytes // 2)
    return total


async def find_middle(store: StateStore, descriptor: ShardDescriptor, data_bytes: int, give_way: GiveWay) -> Cut:
    """`data_bytes`: of the shard, about. Raises Invalid when there is no cut with keys on both sides."""
    total, cut = await _walk(store, descriptor, data_bytes // 2, give_way)
    if cut is None:  # there was less than believed
        _, cut = await _walk(store, descriptor, total // 2, give_way)
    if cut is None:
        raise Invalid("the shard cannot be split: it holds at most one key, or one key group")
    return cut


def find_balance(sample: Sequence[bytes], descriptor: ShardDescriptor) -> bytes:
    """The user's key at which the load falls into halves. `sample`: keys that the shard was asked for, oldest first.

    Raises Invalid when no cut would take a good part of the load away, Unavailable while too little is known. The cut
    is chosen by the whole sample and judged by the newer half of it: where the load moves on through the keys (written
    in ascending order, say), a cut between what was busy and what will be divides nothing.
    """
    begins = [  # of what can't be parted: the name of a group, or a key
        group_of(key) or key
        for key in sample
        if len(key) <= KEY_BYTES_MAX and descriptor.covers(keyspace_prefix(descriptor.keyspace) + key)
    ]
    if len(begins) < SAMPLE_KEYS_MIN:
        raise Unavailable("too few requests have been sampled to split the shard by load")
    ordered = sorted(begins)
    half = len(ordered) // 2
    middle = ordered[half]
    places = [
        place for place in (bisect_left(ordered, middle), bisect_right(ordered, middle)) if 0 < place < len(ordered)
    ]
    newer = begins[half:]
    if places:
        cut = ordered[min(places, key=lambda place: abs(half - place))]
        left = sum(begin < cut for begin in newer)
        if max(left, len(newer) - left) <= LOAD_PART_MAX * len(newer):
            return cut
    hottest, count = Counter(newer).most_common(1)[0]
    if 3 * count < len(newer):
        raise Invalid("no split key divides the load: it moves through the key range, as with sequential writes")
    part, text = 100 * count // len(newer), hottest.decode("utf-8", "backslashreplace")
    raise Invalid(f"no split key divides the load: the key or key group {text!r} receives {part}% of it")


async def _walk(store: StateStore, descriptor: ShardDescriptor, half: int, give_way: GiveWay) -> tuple[int, Cut | None]:
    """(bytes seen, the legal cut that is nearest to `half` bytes); as far as needed to know."""
    total = 0
    below: Cut | None = None  # the last legal one before `half`
    group: bytes | None = None  # that of the key before
    async for key, size in record_sizes(store, descriptor.start, descriptor.end, give_way):
        own = group_of(key[KEYSPACE_PREFIX_BYTES:])
        if total and (own is None or own != group):
            cut = Cut(_begin(key, own, group), total)
            if total >= half:
                nearer = below is not None and half - below.left_bytes < total - half
                return total, below if nearer else cut
            below = cut
        group = own
        total += size
    # The end came first: all the rest is one group, or there was less than believed.
    return total, below if total >= half else None


def _begin(key: bytes, own: bytes | None, before: bytes | None) -> bytes:
    """The legal cut that has this key as the first of its right half: the group's name where the key is in one."""
    prefix = key[:KEYSPACE_PREFIX_BYTES]
    if own is None:
        return key
    # The name is not below the end of the group before: groups do not overlap, and this one's keys come behind.
    assert before is None or own >= group_end(before)
    return prefix + own


async def record_sizes(
    store: StateStore, start: bytes, end: bytes, give_way: GiveWay
) -> AsyncIterator[tuple[bytes, int]]:
    """(full key, bytes of key and value) in order, giving way before each slice."""
    while True:
        await give_way()
        pairs, bound = store.page(start, end, limit=SLICE_KEYS, bytes_max=SLICE_BYTES)
        for key, record in pairs:
            yield key, len(key) + len(record.value)
        if bound is None:
            return
        start = bound + b"\0"
