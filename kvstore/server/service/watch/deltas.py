"""Selects, trims and encodes Deltas."""

from collections.abc import Iterable, Iterator

import msgspec

from kvstore.base.key_ranges import key_after
from kvstore.base.limits import COST_BYTES, KIB, MIB
from kvstore.base.position import UNLISTED, Position
from kvstore.operations import Change, Delta, encode
from kvstore.operations.traits import SCANNED_PER_COST

PAGE_BYTES = 1 * MIB  # a page ends at the next revision after this size
FRAME_BYTES_MAX = 8 * MIB  # only a larger revision is divided
SMALL_FRAME_BYTES = 128 * KIB  # what a sink that converts each change handles in about one slice
OVERHEAD_BYTES = 300  # the memory of a Change or Delta, apart from keys and values


def size_of(changes: Iterable[Change]) -> int:
    size = 0
    for one in changes:
        size += OVERHEAD_BYTES + len(one.key)
        if one.record is not None:
            size += len(one.record.value)
        if one.previous is not None:
            size += len(one.previous.value)
    return size


def cost_of(changes: int, data: msgspec.Raw) -> int:
    """The work of encoding a frame, in the unit of `traits.cost`."""
    return changes // SCANNED_PER_COST + len(data) // COST_BYTES


def lowest(position: Position, start: bytes, end: bytes) -> int | None:
    """The lowest revision of the range's listed keys, if there are any."""
    return min([revision for _, _, revision in position.within(start, end) if revision >= 0], default=None)


def part_of(position: Position, start: bytes, end: bytes) -> Position:
    """The position's part within a range that overlaps it."""
    pieces = list(position.within(start, end))
    return Position([(low, revision) for low, _, revision in pieces], pieces[-1][1])


def take(position: Position, delta: Delta) -> list[Delta]:
    """Advance the position over the delta, and return the parts that were new to it."""
    after, upto = delta.after, delta.upto
    if position.step(delta.start, delta.end, after, min(after + 1, upto), upto):
        return [delta]
    runs: list[tuple[bytes, bytes]] = []
    for start, end, revision in position.within(delta.start, delta.end):
        if after <= revision < upto:
            runs.append((runs.pop()[0] if runs and runs[-1][1] == start else start, end))
    parts = []
    for start, end in runs:
        changes = [one for one in between(delta.changes, start, end) if position.at(one.key) < one.revision]
        parts.append(Delta(start, end, after, upto, changes))
        position.advance(start, end, upto)
    return parts


def between(changes: list[Change], start: bytes, end: bytes) -> list[Change]:
    return [one for one in changes if start <= one.key and (one.key < end or not end)]


def next_page(position: Position, deltas: Iterable[Delta], *, previous: bool, divide: bool = True) -> list[Delta]:
    """What the deltas add to the position, up to the size of one frame. The position is not modified.

    Without `divide`, the page has whole revisions. It still fits in a response, as a history block does.
    """
    position = position.copy()
    page: list[Delta] = []
    size = 0
    for part in (part for delta in deltas for part in take(position, delta)):
        changes = part.changes if previous else without_previous(part.changes)
        if size + (added := size_of(changes)) < PAGE_BYTES:
            size += added
            page.append(Delta(part.start, part.end, part.after, part.upto, changes))
            continue
        for count, change in enumerate(changes):
            if size >= PAGE_BYTES and not count:
                return page
            last = changes[count - 1]
            if size >= PAGE_BYTES and last.revision != change.revision:
                return [*page, Delta(part.start, part.end, part.after, last.revision, changes[:count])]
            if divide and size >= FRAME_BYTES_MAX:
                if whole := [one for one in changes[:count] if one.revision < last.revision]:
                    return [*page, Delta(part.start, part.end, part.after, last.revision - 1, whole)]
                return page or [Delta(part.start, key_after(last.key), part.after, last.revision, changes[:count])]
            size += size_of((change,))
        page.append(Delta(part.start, part.end, part.after, part.upto, changes))
    return page


def whole_revisions(deltas: list[Delta], end: bytes) -> tuple[list[Delta], Delta | None]:
    """Separate the first part of a divided revision, if any, from the changes of a range that ends at `end`."""
    if deltas and (last := deltas[-1]).end and (not end or last.end < end):
        return deltas[:-1], last
    return deltas, None


def small_frames(page: list[Delta]) -> Iterator[list[Delta]]:
    """Divide a page of changes between revisions, after about SMALL_FRAME_BYTES."""
    frame: list[Delta] = []
    size = 0
    for delta in page:
        changes, after, first = delta.changes, delta.after, 0
        for count, change in enumerate(changes):
            if size >= SMALL_FRAME_BYTES and count and (upto := changes[count - 1].revision) != change.revision:
                yield [*frame, Delta(delta.start, delta.end, after, upto, changes[first:count])]
                frame, size, after, first = [], 0, upto, count
            size += size_of((change,))
        frame.append(Delta(delta.start, delta.end, after, delta.upto, changes[first:]))
    if frame:
        yield frame


def without_previous(changes: list[Change]) -> list[Change]:
    return [one if one.previous is None else Change(one.key, one.revision, one.record, None) for one in changes]


def for_stream(deltas: Iterable[Delta]) -> msgspec.Raw:
    """Encode deltas for watchers that have been sent every earlier change.

    `after` becomes 0, because a watcher is not sent the revisions that changed none of its keys.
    """
    return msgspec.Raw(
        encode([one if one.after in (0, UNLISTED) else msgspec.structs.replace(one, after=0) for one in deltas])
    )
