"""The index of a shard's retained changes. It is immutable and part of the shard's metadata.

The changes themselves are in blocks (storage/planes). A *span* lists consecutive blocks that one shard wrote while it
had one range. Splits and merges pass spans on and copy no blocks. Compaction drops whole spans, and the store then
deletes the blocks that no shard lists. An etcd client's compaction also shortens a span. All keys here are user keys.

Invariant: every change of a key above the key's floor is in a span.
Invariant: spans are sorted by `after`. A key's revision only rises, so this is the order of each key's changes.
Invariant: under the rules of 0.4, every change with a timestamp from `since` on is above the floor, and its block has
           that timestamp. Under older rules `since` is 0.
Invariant: no pin is below the floor of its range. Compaction that has to pass a pin drops it.
Invariant: with `grace`, a large entry counts towards the size limit only after GRACE_MS, so that it does not evict what
           watchers have yet to read, including itself. Pins and grace together add at most PINNED_BYTES_MAX.
"""

import sys
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import KIB, MIB
from kvstore.base.position import Piece, Position
from kvstore.base.shards import ShardDescriptor, user_bounds
from kvstore.server.state.pins import Pins, clipped
from kvstore.storage.planes import BlockRange, early_parts

SPANS_PER_LIMIT = 16  # history is compacted in steps of this fraction of its time or size limit
SPANS_MAX = 256  # reached only by many splits and merges within the retention time
FLOORS_MAX = 256
PINNED_BYTES_MAX = 256 * MIB  # what pins may keep beyond the size limit
GRACE_MS = 30_000  # lets other nodes' watchers read the largest revision, even across a leader change
LARGE_BYTES = 512 * KIB, 3 * MIB  # an entry is large from half the size limit, but within these bounds
GAP_MAX = 1 << 32  # recovery skips more revisions; a span must not cover blocks that lost entries left there


class Settings(msgspec.Struct, array_like=True, frozen=True, order=True, forbid_unknown_fields=True):
    """The keyspace settings that affect apply."""

    version: int  # of the policy that they come from; in a merge, the higher one wins
    history_ms: int  # 0 = off
    history_bytes: int
    long_keys: bool = False
    etcd: bool = False  # once set, it stays set

    @property
    def retains(self) -> bool:
        return self.history_ms > 0 and self.history_bytes > 0

    @property
    def large_bytes(self) -> int:
        return min(max(LARGE_BYTES[0], self.history_bytes // 2), LARGE_BYTES[1])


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

    def is_large(self, settings: Settings) -> bool:
        """Whether it holds a large entry, or as much from one millisecond."""
        return self.first_stamp == self.last_stamp and self.size >= settings.large_bytes


class Renumbered(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """A divided revision whose parts were stored under a provisional one (divided.py)."""

    origin: int
    revision: int
    provisional: int


class History(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    floors: tuple[Piece, ...]  # the compaction points; a merge joins ranges with different ones
    end: bytes
    spans: tuple[Span, ...] = ()
    size: int = 0
    pins: Pins = ()
    compaction: int = 0  # in an etcd keyspace, only pins can read below this revision; its own changes are kept
    since: int = 0  # the oldest readable time; time_reads.py refines it after an etcd client's compaction
    renumbered: tuple[Renumbered, ...] = ()  # those in the spans; only in etcd keyspaces, from the rules of 0.5 on

    @classmethod
    def empty(cls, shard: ShardDescriptor, revision: int) -> History:
        start, end = user_bounds(shard)
        return cls(((start, revision),), end)

    def stored(self) -> tuple[object, ...]:
        """The fields to encode and hash. Under older rules they are those that 0.3 or 0.4 has."""
        return msgspec.structs.astuple(self)[: None if self.renumbered else -1 if self.since else -2]

    def timed(self, stamp: int) -> History:
        """Make the times after this entry readable, unless earlier ones are. Requires the rules of 0.4."""
        return self if self.since else replace(self, since=stamp + 1)

    def _since_after(self, stamps: Iterable[int]) -> int:
        """`since`, once changes with these timestamps are gone."""
        return self.since and max([self.since, *(stamp + 1 for stamp in stamps)])

    @property
    def compacted_revision(self) -> int:
        """The oldest revision of an etcd keyspace that can be read, or 0 if nothing was compacted.

        A watch can start there too, unless all history was dropped at that revision, as by a restore.
        """
        return max(self.compaction, self.floors[0][1])

    def floor(self) -> Position:
        return Position(self.floors, self.end)

    def blocks(self) -> tuple[BlockRange, ...]:
        return (*[(span.origin, span.after, span.upto) for span in self.spans], *self.early_blocks())

    def early_blocks(self) -> list[BlockRange]:
        return [early_parts(one.origin, one.provisional) for one in self.renumbered]

    def extended(
        self,
        shard: ShardDescriptor,
        settings: Settings,
        *,
        after: int,
        upto: int,
        stamp: int,
        size: int,
        grace: bool,
        ages_from: int = 0,
    ) -> History:
        """Add the blocks of one entry, and enforce the size limit."""
        spans = self.spans
        last = spans[-1] if spans else None
        if (
            grace
            and last is not None
            and 2 * len(spans) <= SPANS_MAX
            and (size >= settings.large_bytes or last.is_large(settings))
        ):
            last = None  # a large entry has its own span
        if (
            last is not None
            and (last.origin, last.version) == (shard.id, shard.version)
            and after - last.upto < GAP_MAX
            and not self._is_complete(last, settings, stamp)
        ):
            history = self.grown(upto, stamp, size)
        else:
            spans = (*spans, Span(after, upto, shard.id, shard.version, *user_bounds(shard), stamp, stamp, size))
            history = replace(self, spans=spans, size=self.size + size)
        if history.size > settings.history_bytes or len(spans) > SPANS_MAX:
            return history.compacted(settings, stamp, grace=grace, ages_from=ages_from)
        return history

    def headroom(self, shard: ShardDescriptor, settings: Settings) -> tuple[int, int, int]:
        """Exclusive bounds on the bytes added, the timestamp and the revision, within which any number of calls to
        `extended` equal one call to `grown`."""
        if not settings.retains or not 0 < len(self.spans) <= (SPANS_MAX // 2 if self.pins else SPANS_MAX):
            return 0, 0, 0
        last = self.spans[-1]
        if (last.origin, last.version) != (shard.id, shard.version):
            return 0, 0, 0
        size_max, stamp_max = settings.history_bytes, last.first_stamp + settings.history_ms // SPANS_PER_LIMIT
        earlier = self.spans[:-1]  # the last span is pinned if any is
        if self.size > size_max and self._is_pinned(min(earlier, key=_age, default=last)) and self.trimmed() is self:
            # `compacted` can drop nothing until a pin expires. Up to this size, `pin_room` is linear.
            size_max += PINNED_BYTES_MAX // 4
            stamp_max = min(stamp_max, *[pin.until for pin in self.pins])
        size = min(settings.history_bytes // SPANS_PER_LIMIT - last.size, size_max - self.size)
        size = min(size, settings.large_bytes - (last.size if last.first_stamp == last.last_stamp else 0))
        return size, stamp_max, last.upto + GAP_MAX

    def grown(self, upto: int, stamp: int, size: int) -> History:
        """Add blocks to the last span."""
        last = self.spans[-1]
        spans = (*self.spans[:-1], replace(last, upto=upto, last_stamp=stamp, size=last.size + size))
        return replace(self, spans=spans, size=self.size + size)

    def _is_complete(self, span: Span, settings: Settings, stamp: int) -> bool:
        if self.pins and (not settings.retains or 2 * len(self.spans) > SPANS_MAX):  # pins must not run out of spans
            return SPANS_MAX // 4 * span.size >= settings.history_bytes + PINNED_BYTES_MAX
        return (
            SPANS_PER_LIMIT * span.size >= settings.history_bytes
            or SPANS_PER_LIMIT * (stamp - span.first_stamp) >= settings.history_ms
        )

    def _is_pinned(self, span: Span) -> bool:
        return _keeps(self.pins, span)

    def pin_room(self, settings: Settings, pins: Pins) -> int:
        """How many more bytes of large changes these pins can keep. The rest of their allowance is for small ones.

        What only other pins keep does not count: it is older, so `compacted` drops it first.
        """
        if not pins:
            return sys.maxsize
        size_max = settings.history_bytes + PINNED_BYTES_MAX // 2
        if size_max - self.size >= PINNED_BYTES_MAX // 4:  # as much as one entry uses, so no need to be exact
            return size_max - self.size
        spans = sorted(self.spans, key=_age)
        first = next((at for at, span in enumerate(spans) if _keeps(pins, span)), len(spans))
        return size_max - sum(span.size for span in spans[first:])

    def due_at(self, settings: Settings, ages_from: int = 0) -> int | None:
        """The timestamp from which `compacted` drops a span or a pin for its age, or as its grace has ended."""
        times = [pin.until for pin in self.pins]
        if self.spans and not self._is_pinned(oldest := min(self.spans, key=_age)):
            times.append(max(oldest.last_stamp, ages_from) + settings.history_ms)
            if self.size > settings.history_bytes and (large := [one for one in self.spans if one.is_large(settings)]):
                times.append(max(one.last_stamp for one in large) + GRACE_MS)
        return min(times, default=None)

    def compacted(
        self, settings: Settings, stamp: int, *, disk_full: bool = False, grace: bool = False, ages_from: int = 0
    ) -> History:
        """Drop expired pins, and the oldest spans until the rest is within the limits. No span counts as older than
        `ages_from` (maintenance.CorrectTime)."""
        live = replace(self, pins=tuple(pin for pin in self.pins if pin.until > stamp)).trimmed()
        size_max = settings.history_bytes + (0 if disk_full else PINNED_BYTES_MAX)
        floor, size = live.floor(), live.size
        spans = sorted(live.spans, key=_age, reverse=True)
        spared: dict[Span, int] = {}
        if grace and settings.retains and not disk_full:
            spared = {one: one.size for one in spans if one.last_stamp + GRACE_MS > stamp and one.is_large(settings)}
        counted = size - sum(spared.values())
        while spans:
            span = spans[-1]
            due = counted > settings.history_bytes or max(span.last_stamp, ages_from) + settings.history_ms <= stamp
            if size <= size_max and len(spans) <= SPANS_MAX and (not due or live._is_pinned(span)):
                break
            size -= spans.pop().size
            counted -= span.size - spared.get(span, 0)
            floor.advance(span.start, span.end, span.upto)
        if len(spans) == len(live.spans):
            return live
        dropped = sorted(live.spans, key=_age, reverse=True)[len(spans) :]
        history = _history(floor, spans, live.pins, live._since_after(span.last_stamp for span in dropped))
        if settings.etcd:
            first = history.floors[0][1] + bool(spans)  # never a future revision
            return self._shortened_to(history, max(self.compaction, first)).trimmed()
        return history

    def _shortened_to(self, history: History, compaction: int) -> History:
        """Add what only an etcd keyspace has."""
        kept = tuple([one for one in self.renumbered if history.spans and one.revision > history.spans[0].after])
        return replace(history, compaction=compaction, renumbered=kept)

    def trimmed(self) -> History:
        """Drop the changes below `compaction` that no pin needs.

        The size of a shortened span is estimated, because measuring it would make apply read its blocks.
        """
        after = min([self.compaction - 1, *(pin.revision for pin in self.pins)])
        if after <= self.floors[0][1]:
            return self
        spans = [span for span in self.spans if span.upto > after]
        if spans and (span := spans[0]).after < after:
            spans[0] = replace(span, after=after, size=span.size * (span.upto - after) // (span.upto - span.after))
        floor = self.floor()
        floor.advance(floor.start, floor.end, after)
        gone = [one.last_stamp if one.upto <= after else one.first_stamp for one in self.spans if one.after < after]
        return self._shortened_to(_history(floor, spans, self.pins, self._since_after(gone)), self.compaction)

    def narrowed(self, shard: ShardDescriptor) -> History:
        """The history of one half of a split."""
        start, end = user_bounds(shard)
        floor = Position([(low, revision) for low, _, revision in self.floor().within(start, end)], end)
        spans = [span for span in self.spans if overlap(start, end, span.start, span.end)]
        return _history(floor, spans, clipped(self.pins, start, end), self.since)

    def joined(self, right: History) -> History:
        """The history after a merge. The halves of an earlier split have spans in common."""
        floor = Position(self.floors + right.floors, right.end)
        since = self.since and right.since and max(self.since, right.since)
        return _history(floor, list({*self.spans, *right.spans}), self.pins + right.pins, since)


def stored_bytes(histories: Iterable[History]) -> int:
    """The size of their blocks on one node. The halves of a split list the same spans, which count once."""
    return sum({(span.origin, span.after): span.size for one in histories for span in one.spans}.values())


def _keeps(pins: Pins, span: Span) -> bool:
    return any(pin.revision < span.upto and overlap(pin.start, pin.end, span.start, span.end) for pin in pins)


def _age(span: Span) -> tuple[int, Span]:
    return span.last_stamp, span


def _history(floor: Position, spans: Sequence[Span], pins: Pins, since: int) -> History:
    if len(floor) > FLOORS_MAX:
        floor = Position([(floor.start, max(revision for _, revision in floor.pieces()))], floor.end)
        since = since and max([since, *(span.last_stamp + 1 for span in spans if span.after < floor.at(floor.start))])
    pins = tuple(pin for pin in pins if all(at <= pin.revision for _, _, at in floor.within(pin.start, pin.end)))
    size = sum(span.size for span in spans)
    return History(tuple(floor.pieces()), floor.end, tuple(sorted(spans)), size, pins, since=since)
