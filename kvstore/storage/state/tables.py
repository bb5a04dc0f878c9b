"""Reads three layers as one: the active memtable over the frozen one over flushed records (the base).

Invariant: the layers change atomically on the loop. `drop_frozen` runs in the step that advances the base.
Invariant: a flush never overwrites an install or destruction that began after its freeze. `forget_shard` removes the
           range from the tables and excludes the shard until the next freeze.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence

from kvstore.storage.keys import DATA
from kvstore.storage.planes import plane_ranges
from kvstore.storage.protocol import ABSENT, BlindPut, Held, Record, ShardChange
from kvstore.storage.records import decode_pairs
from kvstore.storage.state.empty_ranges import EmptyRanges
from kvstore.storage.state.memtable import MemTable

LOOKED_KEYS_MAX = 2_048
"""Bounds the keys examined, including tombstones, per scan page and per step."""
REMEMBERED_KEYS_MIN = 512
"""A scan remembers a range as empty once it has skipped this many tombstones in a row."""

Pairs = list[tuple[bytes, Record]]
Window = Callable[[bytes, bytes, int, int, bool], tuple[list[tuple[bytes, bytes]], bool]]
"""(start, end, count, bytes_max, reverse) -> pairs as stored, in the order asked for, and whether those are all."""


class Tables:
    def __init__(self, find: Callable[[bytes], Record | None]) -> None:
        """`find` reads a key from the base and may raise DamagedRecord."""
        self._find = find
        self.empty = EmptyRanges()
        self.active = MemTable(self.empty)
        self.frozen: MemTable | None = None
        self.frozen_queued = False  # the writer owns it from then on
        self._forgotten: set[int] = set()  # shards whose install or destruction began since the freeze

    @property
    def size_bytes(self) -> int:
        return self.active.bytes + (self.frozen.bytes if self.frozen is not None else 0)

    @property
    def commands(self) -> int:
        return self.active.commands + (self.frozen.commands if self.frozen is not None else 0)

    def settle(self, key: bytes) -> Record | None:
        """Resolve the key's blind puts and return its record. Raises DamagedRecord."""
        frozen = self.frozen
        below = frozen.data.get(key, ABSENT) if frozen is not None else ABSENT
        if type(below) is BlindPut:
            assert frozen is not None
            below = frozen.data[key] = below.on_flushed(self._find(key))
        above = self.active.data.get(key, ABSENT)
        if type(above) is BlindPut:
            above = self.active.data[key] = above.on(self._find(key) if below is ABSENT else below)
        return below if above is ABSENT else above

    def every_key(self, start: bytes, end: bytes, *, reverse: bool) -> list[Iterator[bytes]]:
        """For each table, its keys of [start, end) in order, including those of tombstones."""
        return [_keys_of(table, start, end, reverse) for table in (self.frozen, self.active) if table is not None]

    def freeze(self) -> None:
        assert self.frozen is None, "freeze while a flush is in progress"
        self.active.seal()
        self.frozen = self.active
        self.active = MemTable(self.empty)
        self._forgotten.clear()

    def take_frozen(self, changes: Mapping[int, ShardChange]) -> tuple[MemTable, dict[int, ShardChange]]:
        """What a flush may write: the frozen table, and the changes of shards not forgotten since the freeze."""
        assert self.frozen is not None, "write_frozen without freeze"
        assert not self.frozen_queued, "write_frozen twice"
        self.frozen_queued = True
        return self.frozen, {group: change for group, change in changes.items() if group not in self._forgotten}

    def drop_frozen(self) -> None:
        assert self.frozen_queued
        self.frozen = None
        self.frozen_queued = False
        self.empty.clear()  # so that puts pay for the ranges only while there are tombstones

    @property
    def _unflushed(self) -> list[MemTable]:
        """The tables not yet queued for a flush.

        A queued table needs no cleanup: it is written before the job that follows `forget_shard` clears the range.
        """
        return [self.active] if self.frozen is None or self.frozen_queued else [self.active, self.frozen]

    def count_unflushed(self, start: bytes, end: bytes) -> int:
        """The number of keys that `forget_shard` would drop; may slightly overestimate."""
        return sum([table.count(low, high) for table in self._unflushed for low, high in plane_ranges(start, end)])

    def forget_shard(self, group: int, start: bytes, end: bytes) -> list[object]:
        """Drop the shard's unflushed changes and return them for the caller to free. Blocks may be shared, and stay."""
        self._forgotten.add(group)
        return self.forget(plane_ranges(start, end))

    def forget(self, ranges: Sequence[tuple[bytes, bytes]]) -> list[object]:
        forgotten: list[object] = []
        for table in self._unflushed:
            for low, high in ranges:
                forgotten += table.forget_range(low, high)
        return forgotten

    def scan(
        self,
        window: Window,
        start: bytes,
        end: bytes,
        *,
        limit: int,
        bytes_max: int,
        reverse: bool,
        patient: bool = True,
    ) -> tuple[Pairs, bytes | None]:
        """Implement `StateStore.scan`, or `page` if not `patient`.

        Returns the pairs and the last key examined (None if the range is exhausted). Reads in windows, each of which
        ends where the first layer reaches its limit.
        """
        assert limit > 0
        items: Pairs = []
        bytes_left = bytes_max
        looked = step = skipped = 0
        before = start, end  # what remained of the range when the windows without a live key began
        while True:
            if self.empty.bounds:
                start, end = self.empty.trim(start, end)
                if start >= end:
                    return items, None
            room = limit - len(items)
            count = max(room + 1, step)
            pairs, bound = self._merged(window, start, end, count, max(bytes_left, 1), reverse)
            if pairs:
                skipped = 0
            else:
                if not skipped:
                    before = start, end
                skipped += 0 if bound is None else count
                if skipped >= REMEMBERED_KEYS_MIN:
                    self.empty.add(*_examined(*before, bound, reverse))
            taken = pairs[:room]
            bytes_left -= sum([len(key) + len(record.value) for key, record in taken])
            items += taken
            if bytes_left < 0 and len(items) > 1:
                items = _cut(items, bytes_max)
                return items, items[-1][0]
            if len(pairs) > room:
                return items, items[-1][0]
            # Tombstones can hide any number of keys, so skip them in growing steps.
            step = min(4 * count, LOOKED_KEYS_MAX) if 4 * len(pairs) < count else 0
            looked += count
            if bound is None or (looked > LOOKED_KEYS_MAX and not patient):
                return items, bound
            if reverse:
                end = bound
            else:
                start = bound + b"\0"

    def _merged(
        self, window: Window, start: bytes, end: bytes, count: int, bytes_max: int, reverse: bool
    ) -> tuple[Pairs, bytes | None]:
        """Return one window of live records in scan order, and its last key (None if the range is exhausted).

        The window may hold fewer than `count` records, or none.
        """
        flushed, complete = window(start, end, count, bytes_max, reverse)
        bound = None
        if not complete:  # unflushed keys past this window are not needed
            bound = flushed[-1][0][len(DATA) :]
            start, end = (bound, end) if reverse else (start, bound + b"\0")
        dirty, nearer = self._dirty(start, end, count, reverse)
        if not dirty:
            return decode_pairs(flushed, dirty), bound
        records: dict[bytes, Record | None] = dict(decode_pairs(flushed, dirty))
        records.update(dirty)
        keys = sorted(records)
        if nearer is not None:
            bound = nearer
            keys = keys[bisect_left(keys, bound) :] if reverse else keys[: bisect_right(keys, bound)]
        if reverse:
            keys.reverse()
        return [(key, record) for key in keys if (record := records[key]) is not None], bound

    def _dirty(
        self, start: bytes, end: bytes, count: int, reverse: bool
    ) -> tuple[dict[bytes, Record | None], bytes | None]:
        """Return one window of unflushed changes, and the key up to which it is complete."""
        found: dict[bytes, Held] = {}
        bounds: list[bytes] = []
        for table in (self.frozen, self.active):  # newer values overwrite older ones
            if table is None or not table.data:
                continue
            keys, complete = table.window(start, end, count=count, reverse=reverse)
            found.update(zip(keys, map(table.data.__getitem__, keys), strict=True))
            if not complete:
                bounds.append(keys[0] if reverse else keys[-1])
        dirty = {key: self.settle(key) if type(held) is BlindPut else held for key, held in found.items()}
        if not bounds:
            return dirty, None
        return dirty, max(bounds) if reverse else min(bounds)


def _keys_of(table: MemTable, start: bytes, end: bytes, reverse: bool) -> Iterator[bytes]:
    count, complete = 4, start >= end
    while not complete:
        keys, complete = table.window(start, end, count=count, reverse=reverse)
        yield from reversed(keys) if reverse else keys
        if not complete:
            start, end = (start, keys[0]) if reverse else (keys[-1] + b"\0", end)
            count = min(4 * count, LOOKED_KEYS_MAX)


def _examined(start: bytes, end: bytes, bound: bytes | None, reverse: bool) -> tuple[bytes, bytes]:
    """The part of the range that a scan has passed once it has reached `bound`."""
    if bound is None:
        return start, end
    return (bound, end) if reverse else (start, bound + b"\0")


def _cut(items: Pairs, bytes_max: int) -> Pairs:
    """The longest prefix within `bytes_max`, but at least one item."""
    size = 0
    for place, (key, record) in enumerate(items):
        size += len(key) + len(record.value)
        if size > bytes_max and place > 0:
            return items[:place]
    raise AssertionError("expected the records to exceed the limit")
