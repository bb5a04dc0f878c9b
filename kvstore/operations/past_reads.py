"""Combines the shards' answers to the reads of past.py, for the Python client and the REST API.

Invariant: a time is checked in every shard of the range before any data is returned.
Invariant: positions and marks name no shard, so they stay valid through splits and merges.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from kvstore.base.errors import Compacted, Invalid, NotOneMoment
from kvstore.base.limits import SCAN_BYTES_MAX
from kvstore.base.position import Piece, Position
from kvstore.base.times import format_ms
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
CHECKS_MAX = 8  # a position changes only while entries from before its time are still being applied

Step = Callable[[ResolveTime | RangeHistory], Awaitable[Any]]
"""Runs a read in the first shard of its range. The result's cursor continues into the next shard."""


async def resolve(step: Step, start: bytes, end: bytes, time_ms: int, *, consistent: bool) -> Position:
    """The position of a non-empty range at a time. Raises Compacted, or Invalid for a time in the future.

    With `consistent`, raises NotOneMoment unless each commit is wholly before the position or wholly after it. If one
    shard's position includes a commit, the others had prepared their parts by then. So a part that is missing is still
    prepared, or was applied at a later time, when they are asked again.
    """
    position, answers = await _resolve_once(step, start, end, time_ms)
    if not consistent or (len(answers) == 1 and not answers[0].has_merged_part):
        return position
    for _ in range(CHECKS_MAX):
        if any(one.has_part for one in answers):
            break
        earlier, (position, answers) = position, await _resolve_once(step, start, end, time_ms)
        if position.pieces() == earlier.pieces() and not any(one.has_part for one in answers):
            return position
    raise NotOneMoment(
        f"at {format_ms(time_ms)}, a transaction may have been applied in only some shards of the range: "
        "read an archive or a range within one shard, or turn `consistent` off"
    )


async def _resolve_once(step: Step, start: bytes, end: bytes, time_ms: int) -> tuple[Position, list[TimeResolved]]:
    pieces: list[Piece] = []
    answers: list[TimeResolved] = []
    cursor: bytes | None = start
    while cursor is not None:
        answers.append(found := await step(ResolveTime(0, cursor, end, time_ms=time_ms)))
        pieces.append((cursor, found.revision))
        cursor = found.cursor
    oldest_ms, now_ms = max(one.oldest_ms for one in answers), min(one.now_ms for one in answers)
    if time_ms < oldest_ms:
        raise Compacted(too_old(time_ms, oldest_ms))
    if time_ms > now_ms + AHEAD_MS_MAX:
        raise Invalid(
            f"{format_ms(time_ms)} is in the future: the cluster's time is {format_ms(now_ms)}, "
            f"and the oldest readable time is {format_ms(oldest_ms)}"
        )
    return Position(pieces, end), answers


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
