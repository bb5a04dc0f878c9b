"""Reads a shard's history by time: the revision at a time, and a range's changes with their times.

Under the rules of 0.4, a block holds its entry's timestamp in place of a create revision. Older blocks hold 0. Reads
and their results have real times, so each timestamp is converted as it is read (base/time_corrections.py).

Invariant: a key's timestamps never decrease, through splits and merges too. Its blocks can therefore be bisected.
Invariant: each read covers keys that all have the same spans, so it follows one sequence of blocks.
"""

from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from kvstore.base.errors import Code
from kvstore.base.key_ranges import overlap
from kvstore.base.times import format_ms
from kvstore.operations import Change, Failure
from kvstore.operations.past import (
    NEWEST,
    OLDEST,
    Mark,
    PastRead,
    RangeChanges,
    RangeHistory,
    ResolveTime,
    ScanPast,
    TimedChange,
    TimeResolved,
    too_old,
)
from kvstore.operations.snapshots import PageAt
from kvstore.operations.traits import Access
from kvstore.server.state.apply import Executor
from kvstore.server.state.change_log import INDEX, decode_block, is_note, plain
from kvstore.server.state.divided import Divided
from kvstore.server.state.history import History, Span
from kvstore.server.state.history_reads import CHANGE_COST_BYTES, SEARCH_DISCOUNT, HistoryReader
from kvstore.server.state.past_scan import overlay_at, page_at
from kvstore.storage.planes import block_bounds
from kvstore.storage.protocol import Record

NOT_TIMED: Final = Failure(int(Code.UNAVAILABLE), "The shard has not begun to record the times of its changes.")
HISTORY_OFF: Final = Failure(int(Code.COMPACTED), "The keyspace's history is off, so no past time is readable.")


class TimeReader(HistoryReader):
    def __init__(self, shard: Executor, history: History) -> None:
        super().__init__(shard.store, history, shard.prefix, shard.revision)
        self._shard = shard
        self._since = history.since
        self._corrections = shard.corrected.corrections
        self._real = self._corrections.stamped_at

    def read(self, read: PastRead, now_ms: int) -> TimeResolved | RangeChanges | PageAt | Failure | None:
        if not self._since or self._shard.settings is None:
            return NOT_TIMED
        if not self._shard.settings.retains:
            return HISTORY_OFF
        bounds = overlap(read.start, read.end, *self._shard.user_bounds)
        if isinstance(read, ScanPast):
            return PageAt([], None, read.revision, []) if bounds is None else self._scan(read, bounds, now_ms)
        if bounds is None:
            return Failure(int(Code.INVALID), "The range is empty.")
        if self._budget <= 0:
            return None
        return self._resolve(read, bounds, now_ms) if isinstance(read, ResolveTime) else self._list(read, bounds)

    def _oldest_ms(self) -> int:
        """An etcd client's compaction may have shortened the first span. Apply does not read up to which time."""
        if self._compaction and self._spans and (span := self._spans[0]).first_stamp < self._since:
            block = self._block_after(span, span.after)
            return self._real(max(self._since - 1, block.create_revision if block else span.last_stamp)) + 1
        return self._real(self._since - 1) + 1

    def _scan(self, scan: ScanPast, bounds: tuple[bytes, bytes], now_ms: int) -> PageAt | Failure | None:
        is_old = scan.time_ms <= self._real(self._since - 1)
        if is_old or any(scan.revision < floor for _, _, floor in self._floor.within(*bounds)):
            return Failure(int(Code.COMPACTED), f"{too_old(scan.time_ms, self._oldest_ms())}.")
        if scan.revision > self._revision:
            return self.refusal(*bounds, scan.revision)
        overlay = overlay_at(scan.revision, bounds[scan.reverse], self._shard, self, reverse=scan.reverse)
        if overlay is None:
            return None
        page = page_at(scan, bounds, self._shard, overlay)
        for at, (ttl_ms, lease) in enumerate(page.lifetimes):
            if ttl_ms and (old := overlay.replaced.get(page.items[at].key)):  # part of the TTL has passed since then
                passed_ms = min(now_ms - old.stamp, self._real(now_ms) - self._real(old.stamp))  # either may skip
                page.lifetimes[at] = max(1, ttl_ms - max(0, passed_ms)), lease
        return page

    def _resolve(self, read: ResolveTime, bounds: tuple[bytes, bytes], now_ms: int) -> TimeResolved | Failure:
        spans, cursor = self._first_keys(bounds, read.time_ms)
        revision = self._last_before(spans[0], Mark(read.time_ms)) if spans else self._revision
        if self._corrections.made:
            block = self._block_after(spans[0], revision) if spans else None
            if correction := self._corrections.doubts(read.time_ms, block.create_revision if block else 0):
                return Failure(
                    int(Code.COMPACTED),
                    f"The state at {format_ms(read.time_ms)} is unknown, because the store's time was wrong then. "
                    f"Choose a time before the clocks went wrong, or after {format_ms(correction.time_ms)}.",
                )
        parts = self._parts_since(read.time_ms, bounds[0], cursor or bounds[1])
        return TimeResolved(revision, self._oldest_ms(), self._real(now_ms), cursor, *parts)

    def _parts_since(self, time_ms: int, start: bytes, end: bytes) -> tuple[bool, bool]:
        """`has_part` and `has_merged_part` of TimeResolved."""
        locks, last = self._shard.locks, self._shard.locks.last_part
        if last is None:
            return True, False
        held = [part for one in locks.holders([Access(start, end, False)]) for part in locks.parts[one.id]]
        is_merged = any((part.start, part.end) != self._shard.user_bounds for part in held)
        return bool(held) or self._real(last.stamp) >= time_ms, is_merged or self._real(last.merged_stamp) >= time_ms

    def _first_keys(self, bounds: tuple[bytes, bytes], time_ms: int) -> tuple[list[Span], bytes | None]:
        """The first key's spans that reach the time, and the first key of the range that has other such spans."""
        spans = [
            one for one in self._spans if self._real(one.last_stamp) >= time_ms and overlap(*bounds, one.start, one.end)
        ]
        start, end = bounds
        edges = [key for one in spans for key in (one.start, one.end) if start < key and (not end or key < end)]
        return [one for one in spans if one.start <= start], min(edges, default=None)

    def _last_before(self, span: Span, mark: Mark) -> int:
        """The revision at which the span's blocks that are wholly older than the mark end."""
        if self._real(span.last_stamp) < mark.time_ms:
            return span.upto
        if self._begins_after(span, mark):
            return span.after
        low, high = span.after, span.upto
        while low < high:
            block = self._block_after(span, middle := (low + high) // 2)
            if block is not None and (self._real(block.create_revision), block.mod_revision) < mark[:2]:
                low = block.mod_revision
            else:
                high = middle
        return low

    def _begins_after(self, span: Span, mark: Mark) -> bool:
        is_timed = span.first_stamp >= self._since
        return is_timed and self._real(span.first_stamp) > mark.time_ms

    def _block_after(self, span: Span, revision: int) -> Record | None:
        """The next block or index. This is not charged to the budget, so that a search never uses it up."""
        if revision >= span.upto:
            return None
        pairs, _ = self._store.scan(*block_bounds(span.origin, revision, span.upto), limit=1, bytes_max=1)
        self.value_bytes += sum([len(block.value) for _, block in pairs])
        return pairs[0][1] if pairs else None

    def _list(self, read: RangeHistory, bounds: tuple[bytes, bytes]) -> RangeChanges:
        first, stop = read.first or NEWEST, read.stop or OLDEST
        spans, cursor = self._first_keys(bounds, stop.time_ms)
        changes: list[TimedChange] = []
        size, rest = 0, None
        for found in self._walk(spans, bounds[0], cursor or bounds[1], first):
            mark = found if isinstance(found, Mark) else found.mark
            if mark.order >= stop.order:
                break
            if isinstance(found, TimedChange):
                size += found.size
                if not changes or (len(changes) < read.limit and size <= read.bytes_max):
                    changes.append(found)
                    continue
            elif self._budget > 0:
                continue
            rest = mark
            break
        self.value_bytes += size
        return RangeChanges(changes, rest, self._oldest_ms(), cursor)

    def _walk(self, spans: list[Span], start: bytes, end: bytes, first: Mark) -> Iterator[TimedChange | Mark]:
        """The changes from `first` on. Each block or part is followed by a later mark, at which the caller must stop if
        the budget is used up."""
        # Every key of the range begins with these bytes, so a block without them need not be decoded.
        shared = bytes(one for one, _ in takewhile(lambda pair: pair[0] == pair[1], zip(start, end, strict=False)))
        for span in reversed(spans):
            if (top := self._top(span, first)) == span.after:
                continue
            for block in self._blocks(span, span.after, down_from=top):
                stamp, last = self._real(block.create_revision), block.mod_revision
                if block.version == INDEX:
                    yield from self._walk_parts(self._divided(span, block), stamp, start, end, first)
                elif shared in block.value or self._budget <= len(block.value) // SEARCH_DISCOUNT:
                    self._budget -= len(block.value)
                    changes = decode_block(block.value)
                    kept = [one for one in changes if one.revision > span.after]
                    yield from self._timed(sorted(kept, key=lambda one: -one.revision), stamp, start, end, first)
                    last = changes[0].revision
                else:
                    self._budget -= len(block.value) // SEARCH_DISCOUNT
                    yield Mark(stamp, last)  # the budget lasts, so this only lets the caller see its stop
                    continue
                yield Mark(stamp, last - 1)

    def _walk_parts(
        self, divided: Divided, stamp: int, start: bytes, end: bytes, first: Mark
    ) -> Iterator[TimedChange | Mark]:
        number = divided.part_of(max(start, first.key) if first[:2] == (stamp, divided.revision) else start)
        while divided.reaches(number, end):
            self._budget -= len(data := self._part(divided, number))
            yield from self._timed(decode_block(data), stamp, start, end, first)
            if divided.reaches(number := number + 1, end):
                yield Mark(stamp, divided.revision, divided.starts[number])

    def _top(self, span: Span, first: Mark) -> int:
        """The last revision of the span's newest block that reaches the mark, or else `span.after`."""
        top = self._last_before(span, first)
        if self._begins_after(span, first):
            return top
        block = self._block_after(span, top)
        if block is None or self._real(block.create_revision) != first.time_ms:
            return top
        lowest = block.mod_revision if block.version else decode_block(block.value)[0].revision
        return block.mod_revision if lowest <= first.revision else top

    def _timed(self, changes: list[Change], stamp: int, start: bytes, end: bytes, first: Mark) -> Iterator[TimedChange]:
        order = first.order
        for one in changes:
            inside = start <= one.key and (not end or one.key < end)
            if inside and (-stamp, -one.revision, one.key) >= order and not is_note(one):
                self._budget -= CHANGE_COST_BYTES
                yield TimedChange(one.key, one.revision, plain(one.record), plain(one.previous), stamp)
