"""The current hint of each shard, in key order.

Invariant: there is at most one hint per shard. Ranges do not overlap, but may leave gaps.
Invariant: `merge` replaces a hint only with an overriding one for the same shard or an overlapping range. The table
           therefore converges on the newest hints in any delivery order (see hint.py).

Called by: leader_hints, router/shard_map.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Protocol


class Ranged(Protocol):
    """A shard id and its range in full keys."""

    @property
    def id(self) -> int: ...
    @property
    def start(self) -> bytes: ...
    @property
    def end(self) -> bytes: ...


class HintTable[H: Ranged]:
    def __init__(self, overrides: Callable[[H, H], bool]) -> None:
        """`overrides` is a strict total order that returns whether its first argument wins; see hint.py."""
        self._overrides = overrides
        self._starts: list[bytes] = []  # of _hints, for bisect
        self._hints: list[H] = []
        self._by_id: dict[int, H] = {}

    def __len__(self) -> int:
        return len(self._hints)

    def __iter__(self) -> Iterator[H]:
        """In the order of keys."""
        return iter(self._hints)

    def get(self, shard: int) -> H | None:
        return self._by_id.get(shard)

    def find(self, key: bytes) -> H | None:
        """The hint whose range holds the full key."""
        position = bisect_right(self._starts, key) - 1
        if position < 0:
            return None
        hint = self._hints[position]
        return hint if key < hint.end else None

    def merge(self, new: H) -> list[H] | None:
        """Insert the hint and return those that it replaced, or None if an existing hint wins."""
        known = self._by_id.get(new.id)
        if known is not None and not self._overrides(new, known):
            return None
        first, last = self._overlapped_by(new)
        out = self._hints[first:last]
        if not all([one.id == new.id or self._overrides(new, one) for one in out]):
            return None
        for one in out:
            del self._by_id[one.id]
        self._hints[first:last] = [new]
        self._starts[first:last] = [new.start]
        if new.id in self._by_id:  # the shard's old range does not overlap the new one
            assert known is not None
            out.append(known)
            position = bisect_left(self._starts, known.start)
            assert self._hints[position] is known
            del self._hints[position], self._starts[position]
        self._by_id[new.id] = new
        return out

    def drop(self, shard: int) -> H | None:
        hint = self._by_id.pop(shard, None)
        if hint is not None:
            position = bisect_left(self._starts, hint.start)
            assert self._hints[position] is hint
            del self._hints[position], self._starts[position]
        return hint

    def _overlapped_by(self, new: H) -> tuple[int, int]:
        """[first, last) positions of the hints whose ranges overlap the new one's, or where it belongs if none does."""
        first = bisect_right(self._starts, new.start) - 1
        if first < 0 or self._hints[first].end <= new.start:
            first += 1
        return first, max(first, bisect_left(self._starts, new.end))
