"""An overlay turns a shard's current records into those of a past revision.

It holds what each key's first change after that revision replaced. Overlays are local caches, and never affect apply.
All keys here are user keys.

Invariant: an overlay has every changed key of its range, for the blocks added so far. It stays within its size limit
           by narrowing the range.
"""

from bisect import bisect_left
from collections.abc import Hashable, Iterator
from itertools import accumulate
from typing import NamedTuple

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import MIB
from kvstore.operations import Found
from kvstore.operations.keys import EtcdFound
from kvstore.operations.snapshots import Lifetime
from kvstore.server.state.change_log import decode_pinned_block, is_lease_note, plain
from kvstore.server.state.divided import Divided
from kvstore.server.state.history import Span

OVERLAY_BYTES_MAX = 8 * MIB
CACHE_BYTES_MAX = 64 * MIB  # per node
CACHE_OVERLAYS_MAX = 256
ENTRY_BYTES = 256  # Python's overhead


class Replaced(NamedTuple):
    record: Found | None  # None = the key did not exist
    lifetime: Lifetime  # before the rules of 0.4, recorded only under a pin
    lease: int = 0  # recorded only in etcd keyspaces
    stamp: int = 0  # of the change, if its block has one


class Overlay:
    def __init__(self, start: bytes, end: bytes, revision: int, *, bytes_max: int | None = None) -> None:
        self._bytes_max = bytes_max or OVERLAY_BYTES_MAX
        self.start, self.end = start, end
        self.revision = revision
        self.replaced: dict[bytes, Replaced] = {}
        self.size = 0
        self._keys: list[bytes] = []
        self._sorted = True
        self._read: dict[tuple[int, int], int] = {}  # by span: the last revision added
        self._parts: dict[tuple[int, int], int] = {}  # by origin and divided revision: the next part to add

    def read_upto(self, span: Span) -> int:
        """The revision after which the span's blocks still have to be added."""
        if overlap(self.start, self.end, span.start, span.end) is None:
            return span.upto
        return self._read.get((span.origin, span.after), max(span.after, self.revision))

    def parts(self, span: Span, divided: Divided) -> Iterator[int]:
        """The numbers of the parts that it still lacks. Add each as of the revision before; stopping early is safe."""
        name = divided.origin, divided.revision
        while divided.reaches(number := max(self._parts.get(name, 0), divided.part_of(self.start)), self.end):
            self._parts[name] = number + 1
            yield number
        self._read[span.origin, span.after] = divided.revision

    def add(self, span: Span, last: int, block: bytes, focus: bytes, *, reverse: bool = False, stamp: int = 0) -> None:
        """Add the next block, in the order of spans. The range keeps serving `focus`. Raises DamagedRecord."""
        for change in decode_pinned_block(block):
            key = change.key
            if change.revision > self.revision and key not in self.replaced and self.serves(key, reverse=False):
                if is_lease_note(change):
                    continue
                if type(previous := change.previous) is EtcdFound:
                    lifetime = change.lifetime[0], previous.lease
                    self.replaced[key] = Replaced(plain(previous), lifetime, previous.lease, stamp)
                else:
                    self.replaced[key] = Replaced(previous, change.lifetime, 0, stamp)
                self.size += self._size_of(key)
                self._keys.append(key)
                self._sorted = False
        self._read[span.origin, span.after] = last
        if self.size > self._bytes_max:
            self._narrow(focus, reverse=reverse)

    def serves(self, focus: bytes, *, reverse: bool) -> bool:
        """Whether a scan can begin here: `focus` is its start or, in reverse, its exclusive end."""
        if reverse:
            return focus == self.end or (self.start < focus and (not self.end or focus < self.end))
        return self.start <= focus and (not self.end or focus < self.end)

    def keys(self, start: bytes, end: bytes) -> list[bytes]:
        keys = self._keys
        if not self._sorted:
            keys.sort()
            self._sorted = True
        return keys[bisect_left(keys, start) : bisect_left(keys, end) if end else None]

    def _size_of(self, key: bytes) -> int:
        record = self.replaced[key].record
        return ENTRY_BYTES + len(key) + (len(record.value) if record else 0)

    def _narrow(self, focus: bytes, *, reverse: bool) -> None:
        ahead = self.keys(b"", focus)[::-1] if reverse else self.keys(focus, b"")
        kept = max(1, bisect_left(list(accumulate(map(self._size_of, ahead))), self._bytes_max * 3 // 4))
        if reverse:
            self.start, self.end = ahead[kept - 1] if kept < len(ahead) else self.start, focus
        else:
            self.start, self.end = focus, ahead[kept] if kept < len(ahead) else self.end
        self._keys = self.keys(self.start, self.end)
        self.replaced = {key: self.replaced[key] for key in self._keys}
        self.size = sum(map(self._size_of, self._keys))


class OverlayCache:
    """The most recently used overlays of a node, so that a page reads only the history added since the last one."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = min(bytes_max, CACHE_BYTES_MAX)
        self._shards: dict[Overlay, Hashable] = {}

    def find(self, shard: Hashable, fresh: Overlay, focus: bytes, *, reverse: bool) -> Overlay:
        """An overlay of the shard at the revision of `fresh` that serves `focus`, or else `fresh`."""
        found = fresh
        for one, owner in self._shards.items():
            if one.revision == fresh.revision and owner == shard and one.serves(focus, reverse=reverse):
                found = one
        self._shards.pop(found, None)
        size = OVERLAY_BYTES_MAX + sum(one.size for one in self._shards)
        while size > self._bytes_max or len(self._shards) >= CACHE_OVERLAYS_MAX:
            oldest = next(iter(self._shards))
            size -= oldest.size
            del self._shards[oldest]
        self._shards[found] = shard
        return found

    def discard(self, overlay: Overlay) -> None:
        self._shards.pop(overlay, None)
