"""A position in the stream of a keyspace's changes.

Revisions are per shard, but a key's revision only rises, through splits and merges too. A position is therefore a map
from key ranges to revisions, and names no shard. All keys here are user keys.

Invariant: a key changes at most once per revision, and a revision's changes are ordered by key. The position after any
           change is therefore such a map too: its revision up to that key, and the one before for the rest.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from kvstore.base.key_ranges import overlap

UNLISTED = -1
"""The revision of keys that a watch's initial listing has not reached yet."""

Piece = tuple[bytes, int]
"""A start key and a revision, which applies up to the next piece's start key."""


class Position:
    """A revision for every key of [start, end). Adjacent pieces always have different revisions."""

    __slots__ = ("_revisions", "_starts", "end")

    def __init__(self, pieces: Iterable[Piece], end: bytes) -> None:
        """There must be at least one piece. Their start keys must ascend and be below `end`."""
        self.end = end
        self._starts: list[bytes] = []
        self._revisions: list[int] = []
        for start, revision in pieces:
            if self._revisions[-1:] != [revision]:
                self._starts.append(start)
                self._revisions.append(revision)

    @property
    def start(self) -> bytes:
        return self._starts[0]

    def __len__(self) -> int:
        return len(self._starts)

    def copy(self) -> Position:
        other = Position((), self.end)
        other._starts, other._revisions = self._starts.copy(), self._revisions.copy()
        return other

    def pieces(self) -> list[Piece]:
        return list(zip(self._starts, self._revisions, strict=True))

    def at(self, key: bytes) -> int:
        """The revision of a key within the range."""
        return self._revisions[bisect_right(self._starts, key) - 1]

    def within(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes, int]]:
        """(start, end, revision) of each piece, clipped to the given range."""
        bounds = overlap(start, end, self.start, self.end)
        if bounds is not None:
            start, end = bounds
            first, stop = self._indexes(start, end)
            for at in range(first, stop):
                yield max(start, self._starts[at]), self._starts[at + 1] if at + 1 < stop else end, self._revisions[at]

    def advance(self, start: bytes, end: bytes, revision: int, *, after: int = -1) -> None:
        """Raise to `revision` those keys of the range that have reached `after`. Nothing is ever lowered."""
        for low, high, current in list(self.within(start, end)):
            if after <= current < revision:
                self.assign(low, high, revision)

    def step(self, start: bytes, end: bytes, after: int, below: int, revision: int) -> bool:
        """A faster `advance` for exactly one piece with a revision in [after, below). Otherwise returns False."""
        starts, revisions = self._starts, self._revisions
        at = bisect_right(starts, start) - 1
        if starts[at] != start or not after <= revisions[at] < below or (at and revisions[at - 1] == revision):
            return False
        if end != self.end if at + 1 == len(starts) else (end != starts[at + 1] or revisions[at + 1] == revision):
            return False
        revisions[at] = revision
        return True

    def _indexes(self, start: bytes, end: bytes) -> tuple[int, int]:
        return bisect_right(self._starts, start) - 1, bisect_left(self._starts, end) if end else len(self._starts)

    def assign(self, start: bytes, end: bytes, revision: int) -> None:
        """Set the revision of a range that lies within the position's."""
        first = bisect_left(self._starts, start)
        stop = bisect_right(self._starts, end) if end else len(self._starts)
        new = [] if first and self._revisions[first - 1] == revision else [(start, revision)]
        if end != self.end and self._revisions[stop - 1] != revision:
            new.append((end, self._revisions[stop - 1]))
        self._starts[first:stop] = [key for key, _ in new]
        self._revisions[first:stop] = [number for _, number in new]
