"""Combines the shards' answers to the reads of past.py, for the Python client and the REST API.

Invariant: a time is checked in every shard of the range before any data is returned.
Invariant: positions and marks name no shard, so they stay valid through splits and merges.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from kvstore.base.errors import Compacted, Invalid
from kvstore.base.limits import SCAN_BYTES_MAX
from kvstore.base.position import Piece, Position
from kvstore.base.times import TIME_MS_MAX, format_ms
from kvstore.operations.past import (
    OLDEST,
    Mark,
    RangeChanges,
    RangeHistory,
    ResolveTime,
    TimedChange,
    TimeResolved,
    too_old,
)

AHEAD_MS_MAX = 2  # a shard's clock is rounded down, and may trail the wall clock by a tick

Step = Callable[[ResolveTime | RangeHistory], Awaitable[Any]]
"""Runs a read in the first shard of its range. The result's cursor continues into the next shard."""


async def resolve(step: Step, start: bytes, end: bytes, time_ms: int) -> Position:
    """The position of a non-empty range at a time. Raises Compacted, or Invalid for a time in the future."""
    pieces: list[Piece] = []
    oldest_ms, now_ms = 0, TIME_MS_MAX
    cursor: bytes | None = start
    while cursor is not None:
        found: TimeResolved = await step(ResolveTime(0, cursor, end, time_ms=time_ms))
        pieces.append((cursor, found.revision))
        oldest_ms, now_ms, cursor = max(oldest_ms, found.oldest_ms), min(now_ms, found.now_ms), found.cursor
    if time_ms < oldest_ms:
        raise Compacted(too_old(time_ms, oldest_ms))
    if time_ms > now_ms + AHEAD_MS_MAX:
        raise Invalid(
            f"{format_ms(time_ms)} is in the future: the cluster's time is {format_ms(now_ms)}, "
            f"and the oldest readable time is {format_ms(oldest_ms)}"
        )
    return Position(pieces, end)


class ChangeList(NamedTuple):
    changes: list[TimedChange]  # may be empty although more follow
    rest: Mark | None  # the next `first`; None = finished
    oldest_ms: int


async def list_changes(step: Step, start: bytes, end: bytes, first: Mark, stop: Mark, limit: int) -> ChangeList:
    """One page of a non-empty range's changes in all shards. Raises Compacted if `stop` is a time that is too old.

    The page ends where the first shard's answer does, and the shards after it are asked for no more than that.
    """
    changes: list[TimedChange] = []
    rest, oldest_ms = stop, 0
    cursor: bytes | None = start
    while cursor is not None:
        found: RangeChanges = await step(RangeHistory(0, cursor, end, limit, first=first, stop=rest))
        oldest_ms, cursor, rest = max(oldest_ms, found.oldest_ms), found.cursor, found.rest or rest
        changes = sorted(changes + found.changes, key=lambda change: change.mark.order)
        size = 0
        for count, change in enumerate(changes):
            size += change.size
            if change.mark.order < rest.order and count and (count == limit or size > SCAN_BYTES_MAX):
                rest = change.mark
            if change.mark.order >= rest.order:
                del changes[count:]
                break
    if stop != OLDEST and stop.time_ms < oldest_ms:
        raise Compacted(too_old(stop.time_ms, oldest_ms))
    return ChangeList(changes, None if rest == stop else rest, oldest_ms)
