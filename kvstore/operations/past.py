"""Reads of the past by time. Times are the real times of entry timestamps, in Unix milliseconds.

The state *at* a time holds the changes with an earlier timestamp. Every shard stamps its own entries, so a time is a
separate moment in each. past_reads.py combines the shards' answers.

ResolveTime and RangeHistory answer for the first keys of their range, up to the result's `cursor`. They return None if
earlier reads have used up the frame's budget: send them again.
"""

from datetime import datetime
from typing import NamedTuple

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import LONG_KEY_BYTES_MAX
from kvstore.base.times import TIME_MS_MAX, format_ms, from_ms
from kvstore.operations.keys import Change, Scan
from kvstore.operations.snapshots import ScanAt, check_snapshot_operation
from kvstore.operations.validation import check_read


class Mark(NamedTuple):
    """A place in a list of changes, which runs from new to old, and by key within a revision."""

    time_ms: int
    revision: int = 0  # 0 is after all changes of that millisecond
    key: bytes = b""

    @property
    def order(self) -> tuple[int, int, bytes]:
        return -self.time_ms, -self.revision, self.key


NEWEST = Mark(TIME_MS_MAX)
OLDEST = Mark(0)


class ResolveTime(Scan, tag=70, gc=False):
    """Returns TimeResolved."""

    time_ms: int = 0


class ScanPast(ScanAt, tag=71, gc=False):
    """A ScanAt at the revision that a time resolved to. Its lifetimes need no pin."""

    time_ms: int = 0


class RangeHistory(Scan, tag=72, gc=False):
    """Returns RangeChanges: the retained changes from `first` up to, but not including, `stop`."""

    first: Mark | None = None  # None = NEWEST
    stop: Mark | None = None  # None = OLDEST


class TimeResolved(msgspec.Struct, array_like=True, tag=70, gc=False, frozen=True):
    revision: int  # meaningful only for a time from `oldest_ms` to `now_ms`
    oldest_ms: int
    now_ms: int
    cursor: bytes | None  # the next start; None = the range (in this shard) is done
    has_part: bool = True  # the shard may hold a part of a commit across shards, or have applied one since the time
    has_merged_part: bool = False  # and another part of that commit may be in this shard, by a merge


class TimedChange(Change, gc=False, frozen=True):
    time_ms: int  # 0 = made before the cluster version was 0.4.0

    @property
    def time(self) -> datetime | None:
        return from_ms(self.time_ms) if self.time_ms else None

    @property
    def mark(self) -> Mark:
        return Mark(self.time_ms, self.revision, self.key)

    @property
    def size(self) -> int:
        return len(self.key) + sum([len(one.value) for one in (self.record, self.previous) if one])


class RangeChanges(msgspec.Struct, array_like=True, tag=71, gc=False, frozen=True):
    changes: list[TimedChange]  # may be empty although more follow
    rest: Mark | None  # the next `first` for these keys; None = finished
    oldest_ms: int  # no change from this time on is missing
    cursor: bytes | None  # as in TimeResolved


PastRead = ResolveTime | ScanPast | RangeHistory
PastResult = TimeResolved | RangeChanges


def check_past_read(read: PastRead) -> None:
    """Raises Invalid or TooLarge."""
    if isinstance(read, ScanPast):
        check_snapshot_operation(read)
    else:
        check_read(read)
        if read.reverse:
            raise Invalid(f"{type(read).__name__} cannot run in reverse")
    for mark in filter(None, (read.first, read.stop)) if isinstance(read, RangeHistory) else (Mark(read.time_ms),):
        if not (0 <= mark.time_ms <= TIME_MS_MAX and 0 <= mark.revision < 1 << 63):
            raise Invalid("a time must be in the years 1970 to 9999, and a revision 0 to 2^63 - 1")
        if len(mark.key) > LONG_KEY_BYTES_MAX:
            raise Invalid(f"the key of a mark exceeds {LONG_KEY_BYTES_MAX} bytes")


def too_old(time_ms: int, oldest_ms: int) -> str:
    return (
        f"{format_ms(time_ms)} is before the retained history: the oldest readable time is {format_ms(oldest_ms)}. "
        "History starts again when a keyspace is created or restored, and when history is turned on. "
        "A full disk shortens it"
    )
