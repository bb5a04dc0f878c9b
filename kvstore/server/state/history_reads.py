"""Reads a shard's history: the changes after a position, a key's changes, and a key at a past revision.

History is ordered by revision, so a key is found by searching blocks. Each change holds the record that it replaced,
which names the revision of the change before it.

Invariant: a read that needs a change at or below a key's floor fails with COMPACTED. It never returns a gap.
Invariant: one reader does a bounded amount of work. An unfinished read returns the point at which to continue.
Invariant: a page of changes holds whole revisions, except those that are stored divided (change_log.py).
"""

from collections.abc import Iterator

from kvstore.base.errors import Code, DamagedRecord
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import MIB
from kvstore.base.position import Position
from kvstore.operations import (
    Change,
    ChangePage,
    Delta,
    Failure,
    Found,
    GetAt,
    HistoryPage,
    KeyHistory,
    ReadChanges,
)
from kvstore.server.state.change_log import INDEX, PART, decode_block, is_note, plain
from kvstore.server.state.data import ShardData
from kvstore.server.state.divided import Divided
from kvstore.server.state.history import History, Span
from kvstore.server.state.overlay import Overlay
from kvstore.server.state.pins import PIN_LOST, is_pinned
from kvstore.storage.planes import block_bounds, block_key
from kvstore.storage.protocol import Record

READ_BYTES_MAX = MIB
BLOCK_COST_BYTES = 512  # charged per block, since small ones cost more to fetch than to decode
PART_COST_BYTES = 512  # likewise for each part of a divided revision
CHANGE_COST_BYTES = 300  # charged per returned change, so that a page is about one frame of a watch
SEARCH_DISCOUNT = 4  # searching a block is this much cheaper than decoding it
BLOCKS_PER_SCAN_MAX = 128

_Piece = tuple[bytes, bytes, int]  # start, end and revision


def compacted(revision: int, floor: int) -> Failure:
    return Failure(int(Code.COMPACTED), f"Revision {revision} has been compacted; history begins at revision {floor}.")


class HistoryReader:
    """Serves the reads of one frame, in one synchronous step. Its methods raise DamagedRecord."""

    def __init__(self, store: ShardData, history: History, prefix: bytes, revision: int) -> None:
        self._store = store
        self._history = history
        self._spans = history.spans
        self._pins = history.pins
        self._floor = history.floor()
        self._compaction = history.compaction
        self._oldest = max(history.compaction, history.floors[0][1] + 1)
        self._prefix = prefix
        self._revision = revision
        self._budget = READ_BYTES_MAX
        self.value_bytes = 0  # of the current records that were loaded, which the budget does not cover

    def changes(self, read: ReadChanges) -> ChangePage | Failure:
        position, start, end = Position(read.pieces, read.end), self._floor.start, self._floor.end
        for low, high, revision in position.within(start, end):
            floor = max(floor for _, _, floor in self._floor.within(low, high))
            if 0 <= revision < floor:
                return compacted(revision, floor)
        deltas: list[Delta] = []
        for span in self._spans:
            own = overlap(start, end, span.start, span.end)
            assert own is not None
            deltas += _skip_to(position, *own, span.after)
            # Keys that a later split moved away are included, so that the changes of one revision stay together.
            # That holds only if all of them can continue here.
            behind = _behind(position, span.start, span.end, span.upto)
            if any(revision < span.after for _, _, revision in behind):
                behind = _behind(position, *own, span.upto)
            if behind:
                found, finished = self._read_span(span, behind, previous=read.previous)
                for delta in found:
                    position.advance(delta.start, delta.end, delta.upto, after=delta.after)
                deltas += found
                if not finished:
                    return ChangePage(deltas, True, start, end, self._revision, self._oldest)
        deltas += _skip_to(position, start, end, self._revision)
        return ChangePage(deltas, False, start, end, self._revision, self._oldest)

    def _read_span(self, span: Span, behind: list[_Piece], *, previous: bool) -> tuple[list[Delta], bool]:
        """The next deltas of the pieces, and whether they reach the end of the span."""
        start, end, after = behind[0][0], behind[-1][1], min(revision for _, _, revision in behind)
        changes: list[Change] = []
        upto = after
        for block in self._blocks(span, after):
            if block.version == INDEX:
                revision = block.mod_revision
                earlier = [Delta(start, end, after, revision - 1, changes)] if after < revision - 1 else []
                return [*earlier, self._read_divided(self._divided(span, block), behind, previous=previous)], False
            changes += self._select(block.value, start, end, after, previous=previous)
            upto = block.mod_revision
        if self._budget > 0:
            upto = span.upto
        return [Delta(start, end, after, upto, changes)], upto == span.upto

    def _read_divided(self, divided: Divided, behind: list[_Piece], *, previous: bool) -> Delta:
        """The revision's changes of the first keys that lack them: at least one part."""
        after = divided.revision - 1
        lacking = [piece for piece in behind if piece[2] <= after]
        start, end = lacking[0][0], lacking[-1][1]
        number = divided.part_of(start)
        changes: list[Change] = []
        while True:
            changes += self._select(self._part(divided, number), start, end, after, previous=previous)
            self._budget -= PART_COST_BYTES
            number += 1
            if not divided.reaches(number, end):
                return Delta(start, end, after, divided.revision, changes)
            if self._budget <= 0:
                return Delta(start, divided.starts[number], after, divided.revision, changes)

    def _select(self, data: bytes, start: bytes, end: bytes, after: int, *, previous: bool) -> list[Change]:
        changes = [
            change if previous else Change(change.key, change.revision, change.record, None)
            for change in decode_block(data)
            if change.revision > after and start <= change.key and (not end or change.key < end) and not is_note(change)
        ]
        self._budget -= len(data) + CHANGE_COST_BYTES * len(changes)
        return changes

    def get_at(self, read: GetAt) -> Found | int | Failure | None:
        """The key's first change after the revision holds the answer."""
        key, revision = read.key, read.revision
        if (refused := self.refusal(key, key + b"\0", revision)) is not None:
            return refused
        current = self._current(key)
        if current is not None and current.mod_revision <= revision:
            return current
        for span in self._spans_of(key):
            for last, data in self._blocks_of(key, span, revision):
                for change in self._search(data, key):
                    if change.revision > revision:
                        return plain(change.previous)
                revision = last
        return current if self._budget > 0 else revision

    def refusal(self, start: bytes, end: bytes, revision: int, *, pinned: bool = False) -> Failure | None:
        """Why the range cannot be read at this revision. `pinned`: the read needs what only pins record."""
        if pinned and not is_pinned(self._pins, start, end, revision):
            return PIN_LOST
        if revision > self._revision:
            message = f"Revision {revision} is in the future; the shard is at {self._revision}."
            return Failure(int(Code.INVALID), message)
        floor = max([floor for _, _, floor in self._floor.within(start, end)], default=0)
        if revision < self._compaction and not is_pinned(self._pins, start, end, revision):
            floor = max(floor, self._compaction)
        return compacted(revision, floor) if revision < floor else None

    def extend(self, overlay: Overlay, focus: bytes, *, reverse: bool) -> bool:
        """Add the blocks that the overlay lacks, and return whether it is now up to date."""
        for span in self._spans:
            for block in self._blocks(span, overlay.read_upto(span)):
                if block.version != INDEX:
                    self._budget -= len(block.value)
                    overlay.add(
                        span, block.mod_revision, block.value, focus, reverse=reverse, stamp=block.create_revision
                    )
                    continue
                divided = self._divided(span, block)
                for number in overlay.parts(span, divided):
                    self._budget -= len(data := self._part(divided, number))
                    overlay.add(span, divided.revision - 1, data, focus, reverse=reverse, stamp=block.create_revision)
                    if self._budget <= 0:
                        return False
            if self._budget <= 0 and overlay.read_upto(span) < span.upto:
                return False
        return True

    def key_history(self, read: KeyHistory) -> HistoryPage:
        key, floor = read.key, self._floor.at(read.key)
        current = self._current(key)
        upto = self._revision if current is None else current.mod_revision  # no wanted change is newer
        if read.before:
            upto = min(upto, read.before - 1)
        changes: list[Change] = []
        while upto > floor and len(changes) < read.limit and self._budget > 0:
            found, upto = self._latest(key, upto)
            for change in found[: read.limit - len(changes)]:
                if change.revision > floor:
                    changes.append(change)
                upto = change.revision - 1 if change.previous is None else change.previous.mod_revision
        return HistoryPage(changes, upto + 1 if upto > floor else None, floor)

    def _current(self, key: bytes) -> Found | None:
        record = self._store.get(self._prefix + key)
        self.value_bytes += 0 if record is None else len(record.value)
        return record

    def _latest(self, key: bytes, upto: int) -> tuple[list[Change], int]:
        """Some of the key's latest changes up to a revision, newest first; or none, and where to continue."""
        for span in reversed(self._spans_of(key)):
            if span.after >= upto:
                continue
            # The block that holds `upto` is stored under a revision at or above it.
            low, high = block_bounds(span.origin, min(upto, span.upto) - 1, span.upto)
            holder, _ = self._store.scan(low, high, limit=1, bytes_max=1)
            top = min(upto, span.upto)
            if holder and holder[0][1].version != INDEX and decode_block(holder[0][1].value)[0].revision <= upto:
                top = holder[0][1].mod_revision
            for _, data in self._blocks_of(key, span, span.after, down_from=top):
                if found := [change for change in reversed(self._search(data, key)) if change.revision <= upto]:
                    return found, upto
                if self._budget <= 0:
                    return [], decode_block(data)[0].revision - 1
        return [], 0

    def _spans_of(self, key: bytes) -> list[Span]:
        return [span for span in self._spans if span.start <= key and (not span.end or key < span.end)]

    def _search(self, data: bytes, key: bytes) -> list[Change]:
        if key not in data:
            self._budget -= len(data) // SEARCH_DISCOUNT
            return []
        self._budget -= len(data)
        return [change for change in decode_block(data) if change.key == key and not is_note(change)]

    def _divided(self, span: Span, index: Record) -> Divided:
        return Divided(span.origin, index, self._history)

    def _part(self, divided: Divided, number: int) -> bytes:
        return divided.read(number, self._store.get)

    def _blocks_of(self, key: bytes, span: Span, after: int, *, down_from: int = 0) -> Iterator[tuple[int, bytes]]:
        """(last revision, data) of `_blocks`. A divided revision is represented by the part that covers the key."""
        for block in self._blocks(span, after, down_from=down_from):
            if block.version == INDEX:
                divided = self._divided(span, block)
                yield block.mod_revision, self._part(divided, divided.part_of(key))
            else:
                yield block.mod_revision, block.value

    def _blocks(self, span: Span, after: int, *, down_from: int = 0) -> Iterator[Record]:
        """The span's blocks that end after a revision, while the budget lasts. This skips the parts."""
        after, upto, limit, more = max(after, span.after), down_from or span.upto, 1, True
        while more and after < upto and self._budget > 0:
            low, high = block_bounds(span.origin, after, upto)
            pairs, more = self._store.scan(low, high, limit=limit, bytes_max=self._budget, reverse=bool(down_from))
            limit = min(4 * limit, BLOCKS_PER_SCAN_MAX)
            for _, found in pairs:
                if self._budget <= 0:
                    return
                self._budget -= BLOCK_COST_BYTES
                revision = found.mod_revision
                block = self._store.get(block_key(span.origin, revision)) if found.version == PART else found
                if block is None:
                    raise DamagedRecord(f"the index of revision {revision} is missing from the history")
                yield block
                after, upto = (after, revision - 1) if down_from else (revision, upto)
                if block.version == INDEX:
                    limit, more = 1, True
                    break


def _behind(position: Position, start: bytes, end: bytes, revision: int) -> list[_Piece]:
    """The listed pieces of a range that have not reached the revision."""
    return [piece for piece in position.within(start, end) if 0 <= piece[2] < revision]


def _skip_to(position: Position, start: bytes, end: bytes, revision: int) -> list[Delta]:
    """Advance a range that has no changes between its position and the revision."""
    deltas = [Delta(low, high, at, revision, []) for low, high, at in _behind(position, start, end, revision)]
    position.advance(start, end, revision, after=0)
    return deltas
