"""The index of a shard's retained changes. It is immutable and part of the shard's metadata.

The changes themselves are in blocks (storage/planes). A *span* lists consecutive blocks that one shard wrote while it
had one range. Splits and merges pass spans on and copy no blocks. Compaction drops whole spans, and the store then
deletes the blocks that no shard lists. All keys here are user keys.

Invariant: every change of a key above the key's floor is in a span.
Invariant: spans are sorted by `after`. A key's revision only rises, so this is the order of each key's changes.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from kvstore.base.position import Piece, Position, overlap
from kvstore.base.shards import ShardDescriptor, user_bounds
from kvstore.storage.planes import BlockRange

SPANS_PER_LIMIT = 16  # history is compacted in steps of this fraction of its time or size limit
SPANS_MAX = 256  # reached only by many splits and merges within the retention time
FLOORS_MAX = 256
GAP_MAX = 1 << 32  # recovery skips more revisions; a span must not cover blocks that lost entries left there


class Settings(msgspec.Struct, array_like=True, frozen=True, order=True, forbid_unknown_fields=True):
    """The keyspace settings that affect apply."""

    version: int  # of the policy that they come from; in a merge, the higher one wins
    history_ms: int  # 0 = off
    history_bytes: int
    long_keys: bool = False

    @property
    def retains(self) -> bool:
        return self.history_ms > 0 and self.history_bytes > 0


class Span(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False, forbid_unknown_fields=True):
    """All changes of [start, end) with a revision in (after, upto]."""

    after: int
    upto: int
    origin: int  # the shard that wrote them
    version: int  # its shard version at the time
    start: bytes
    end: bytes
    first_stamp: int
    last_stamp: int
    size: int


class History(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    floors: tuple[Piece, ...]  # the compaction points; a merge joins ranges with different ones
    end: bytes
    spans: tuple[Span, ...] = ()
    size: int = 0

    @classmethod
    def empty(cls, shard: ShardDescriptor, revision: int) -> History:
        start, end = user_bounds(shard)
        return cls(((start, revision),), end)

    def floor(self) -> Position:
        return Position(self.floors, self.end)

    def blocks(self) -> tuple[BlockRange, ...]:
        return tuple((span.origin, span.after, span.upto) for span in self.spans)

    def extended(
        self, shard: ShardDescriptor, settings: Settings, *, after: int, upto: int, stamp: int, size: int
    ) -> History:
        """Add the blocks of one entry, and enforce the size limit."""
        spans = self.spans
        last = spans[-1] if spans else None
        if (
            last is not None
            and (last.origin, last.version) == (shard.id, shard.version)
            and after - last.upto < GAP_MAX
            and SPANS_PER_LIMIT * last.size < settings.history_bytes
            and SPANS_PER_LIMIT * (stamp - last.first_stamp) < settings.history_ms
        ):
            spans = (*spans[:-1], replace(last, upto=upto, last_stamp=stamp, size=last.size + size))
        else:
            spans = (*spans, Span(after, upto, shard.id, shard.version, *user_bounds(shard), stamp, stamp, size))
        history = History(self.floors, self.end, spans, self.size + size)
        if history.size > settings.history_bytes or len(spans) > SPANS_MAX:
            return history.compacted(settings, stamp)
        return history

    def due_at(self, settings: Settings) -> int | None:
        """The timestamp from which `compacted` drops a span for its age."""
        return min([span.last_stamp + settings.history_ms for span in self.spans], default=None)

    def compacted(self, settings: Settings, stamp: int) -> History:
        """Drop the oldest spans until the rest is within the limits."""
        floor, size = self.floor(), self.size
        spans = sorted(self.spans, key=lambda span: (span.last_stamp, span), reverse=True)
        while spans and (
            size > settings.history_bytes
            or len(spans) > SPANS_MAX
            or spans[-1].last_stamp + settings.history_ms <= stamp
        ):
            span = spans.pop()
            size -= span.size
            floor.advance(span.start, span.end, span.upto)
        return _history(floor, spans)

    def narrowed(self, shard: ShardDescriptor) -> History:
        """The history of one half of a split."""
        start, end = user_bounds(shard)
        floor = Position([(low, revision) for low, _, revision in self.floor().within(start, end)], end)
        return _history(floor, [span for span in self.spans if overlap(start, end, span.start, span.end)])

    def joined(self, right: History) -> History:
        """The history after a merge. The halves of an earlier split have spans in common."""
        return _history(Position(self.floors + right.floors, right.end), list({*self.spans, *right.spans}))


def _history(floor: Position, spans: Sequence[Span]) -> History:
    pieces = floor.pieces()
    if len(pieces) > FLOORS_MAX:
        pieces = [(floor.start, max(revision for _, revision in pieces))]
    return History(tuple(pieces), floor.end, tuple(sorted(spans)), sum(span.size for span in spans))
