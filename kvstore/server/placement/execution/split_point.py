"""Chooses a split key at the midpoint of a shard's data or load, never inside a key group.

It is the shortest prefix that separates the halves, so that a bound seldom holds a whole key.

Keys are scanned in slices of about 1 ms, yielding to the event loop in between. The scan costs a fraction of what the
writes did and needs no counters on the write path. Concurrent writes make the result approximate, which is harmless.

The load midpoint comes from a sample of recently requested keys (replica/split_hints).

Invariant: a returned key is legal and inside the shard, and each half had a stored or requested key when examined.
Called by: shard_split; placement/large_groups (record_sizes).
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES, KIB
from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.server.state.key_groups import group_of
from kvstore.storage.protocol import StateStore

SEARCH_SECONDS = 40.0
"""A split request times out after a minute. On a busy node, that may be too short to reach the middle of a large shard
of small records, and an uneven split is better than none."""
SLICE_KEYS = 400
SLICE_BYTES = 256 * KIB
SAMPLE_KEYS_MIN = 64
LOAD_PART_MAX = 0.75
"""Largest fraction of the load that the busier half may keep. A split makes batching less efficient, so it must
remove a substantial part of the load."""
_CONTINUATION_BYTES = bytes(range(0x80, 0xC0))

GiveWay = Callable[[], Awaitable[None]]
_Gap = tuple[bytes, bytes, int]  # two neighbouring units, and the bytes before the second


@dataclass(frozen=True, slots=True)
class Cut:
    """`key` (with keyspace prefix) starts the right half; `left_bytes` is the size of the left half."""

    key: bytes
    left_bytes: int


class _Budget:
    """A time limit for a scan."""

    def __init__(self, give_way: GiveWay, seconds: float) -> None:
        self._give_way = give_way
        self._deadline = asyncio.get_running_loop().time() + seconds
        self.spent = False

    async def give_way(self) -> None:
        await self._give_way()
        self.spent = asyncio.get_running_loop().time() >= self._deadline


async def measure_left(
    store: StateStore, descriptor: ShardDescriptor, key: bytes, data_bytes: int, give_way: GiveWay
) -> int:
    """Return the bytes before `key`. If that side takes too long, scan the other; unscanned data counts half."""
    left, complete = await _measure(store, descriptor.start, key, give_way)
    if complete:
        return left
    right, complete = await _measure(store, key, descriptor.end, give_way)
    unscanned = max(0, data_bytes - left - right)
    return left + (unscanned if complete else unscanned // 2)


async def _measure(store: StateStore, start: bytes, end: bytes, give_way: GiveWay) -> tuple[int, bool]:
    """Return the bytes scanned in half of SEARCH_SECONDS, and whether that was the whole range."""
    total, budget = 0, _Budget(give_way, SEARCH_SECONDS / 2)
    async for _, size in record_sizes(store, start, end, budget.give_way):
        if budget.spent:
            return total, False
        total += size
    return total, True


async def find_middle(store: StateStore, descriptor: ShardDescriptor, data_bytes: int, give_way: GiveWay) -> Cut:
    """`data_bytes`: the shard's approximate size. Raises Invalid if no split leaves keys on both sides."""
    budget = _Budget(give_way, SEARCH_SECONDS)
    total, cut = await _walk(store, descriptor, data_bytes // 2, budget)
    if cut is None:  # `data_bytes` was an overestimate
        _, cut = await _walk(store, descriptor, total // 2, budget)
    if cut is None:
        raise Invalid(
            "the shard cannot be split: it holds at most one key, or one key group, "
            f"or only keys that share their first {KEY_BYTES_MAX} bytes"
        )
    return cut


def find_balance(sample: Sequence[bytes], descriptor: ShardDescriptor) -> bytes:
    """Return the user key that halves the load. `sample`: requested keys, oldest first.

    Raises Invalid if no key divides the load well, and Unavailable if the sample is too small. The key is chosen from
    the whole sample but validated against its newer half. This rejects a moving hot spot, such as sequential writes,
    whose future load would all fall on one side.
    """
    begins = [_unit_of(key) for key in sample if descriptor.covers(keyspace_prefix(descriptor.keyspace) + key)]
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
        place = min(places, key=lambda place: abs(half - place))
        cut = _separator(ordered[place - 1], ordered[place])
        left = sum(begin < cut for begin in newer)
        if max(left, len(newer) - left) <= LOAD_PART_MAX * len(newer):
            return cut
    hottest, count = Counter(newer).most_common(1)[0]
    if 3 * count < len(newer):
        raise Invalid("no split key divides the load: it moves through the key range, as with sequential writes")
    part, text = 100 * count // len(newer), hottest.decode("utf-8", "backslashreplace")
    raise Invalid(f"no split key divides the load: the key or key group {text!r} receives {part}% of it")


async def _walk(store: StateStore, descriptor: ShardDescriptor, half: int, budget: _Budget) -> tuple[int, Cut | None]:
    """Return (bytes scanned, the legal cut nearest to `half` bytes among those reached in time)."""
    total = 0
    below: _Gap | None = None  # the last one before `half`
    previous = b""

    def cut_at(gap: _Gap | None) -> Cut | None:
        return gap and Cut(keyspace_prefix(descriptor.keyspace) + _separator(gap[0], gap[1]), gap[2])

    async for key, size in record_sizes(store, descriptor.start, descriptor.end, budget.give_way):
        if budget.spent and below is not None:
            return total, cut_at(below)
        unit = _unit_of(key[KEYSPACE_PREFIX_BYTES:])
        if total and unit != previous:
            if total >= half:
                nearer = below is not None and half - below[2] < total - half
                return total, cut_at(below if nearer else (previous, unit, total))
            below = previous, unit, total
        previous = unit
        total += size
    # The scan reached the end: the remainder is one group, or the size was overestimated.
    return total, cut_at(below) if total >= half else None


def _separator(left: bytes, right: bytes) -> bytes:
    """The shortest prefix of the unit `right` that follows the unit `left`, in whole UTF-8 characters.

    It is legal, because no shorter prefix of a unit has a key group.
    """
    length = next(length for length in range(1, len(right) + 1) if right[:length] > left)
    return right[: len(right) - len(right[length:].lstrip(_CONTINUATION_BYTES))]


def _unit_of(key: bytes) -> bytes:
    """The last legal split key at or before a user key: its group's name or itself, cut to KEY_BYTES_MAX."""
    return (group_of(key) or key)[:KEY_BYTES_MAX]


async def record_sizes(
    store: StateStore, start: bytes, end: bytes, give_way: GiveWay
) -> AsyncIterator[tuple[bytes, int]]:
    """Yield (full key, bytes of key and value) in order, awaiting `give_way` before each slice."""
    while True:
        await give_way()
        pairs, bound = store.page(start, end, limit=SLICE_KEYS, bytes_max=SLICE_BYTES)
        for key, record in pairs:
            yield key, len(key) + len(record.value)
        if bound is None:
            return
        start = bound + b"\0"
