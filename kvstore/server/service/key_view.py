"""What a caller may see of a keyspace's keys and shard bounds.

The rule: a caller sees a key, or a bound, only if it lies within one of its grants. Any other bound is replaced by one
that depends only on the grants and on the bound's order among them:

- Routes round it up to the start of the next grant, and omit the shards that this leaves empty.
- The `monitor` role's listings, which name every shard, number it: `(hidden 3)`.

Invariant: both keep the order of bounds. The shown ranges therefore tile the keyspace as the real ones do, and each
           granted key lies in the shown range of its own shard.
Invariant: a rounded bound does not depend on other shards, so clients can merge routes of different moments.
"""

import zlib
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from kvstore.base.key_ranges import prefix_end
from kvstore.base.shards import VIEW_SHIFT, Route


@dataclass(frozen=True, slots=True)
class KeyView:
    """The view of a caller who may not read the whole keyspace. Make it with `of`."""

    prefixes: tuple[bytes, ...]  # sorted, and none begins with another
    mark: int  # differs between views, and exceeds every shard version

    @classmethod
    def of(cls, prefixes: Iterable[bytes]) -> KeyView:
        outer: list[bytes] = []
        for prefix in sorted(prefixes):
            if not (outer and prefix.startswith(outer[-1])):
                outer.append(prefix)
        return cls(tuple(outer), (zlib.crc32(msgspec.msgpack.encode(outer)) >> 2 | 1 << 30) << VIEW_SHIFT)

    def shows(self, key: bytes) -> bool:
        return key.startswith(self.prefixes)

    def rounded(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """A shard's range as routes show it, or None if they omit the shard."""
        low, high = self._rounded(start), self._rounded(end)
        return None if low is None or (low and low == high) else (low, high or b"")

    def _rounded(self, bound: bytes) -> bytes | None:
        """None is the end of the keyspace."""
        if not bound or bound.startswith(self.prefixes):
            return bound
        following = bisect_left(self.prefixes, bound)
        return self.prefixes[following] if following < len(self.prefixes) else None

    def route(self, route: Route, *, marked: bool = False) -> Route | None:
        """`marked` adds the view's mark to the version, for a client that keeps routes (see `shards.VIEW_SHIFT`)."""
        if (bounds := self.rounded(route.start, route.end)) is None:
            return None
        return replace(route, start=bounds[0], end=bounds[1], version=route.version | (self.mark if marked else 0))

    def labels(self, bounds: Iterable[bytes]) -> dict[bytes, bytes]:
        """What listings show for each hidden one of a keyspace's bounds."""
        hidden = sorted({bound for bound in bounds if bound and not self.shows(bound)})
        width, labels = len(str(len(hidden))), {}
        for number, bound in enumerate(hidden, 1):
            following = bisect_left(self.prefixes, bound)
            after_grant = prefix_end(self.prefixes[following - 1]) if following else b""
            label = after_grant + b"(hidden %0*d)" % (width, number)
            labels[bound] = min([label, *self.prefixes[following : following + 1]])
        return labels
