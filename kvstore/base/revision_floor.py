"""Where revisions continue after a restore or a recovery, which cannot know those that were issued meanwhile.

The clock gives the floor: it advances by SECOND each second, which is faster than any shard writes. So the floor is
above the revisions of every cluster that has had this data, whichever backup each one began with.

Invariant: a floor is not ahead of the clock unless the data was. A later restore of an older backup could not pass it.
"""

from __future__ import annotations

SECOND = 1 << 20
DISAGREEMENT_MAX = 10**12  # four months of 100,000 writes per second


def at_time(time_ms: int) -> int:
    return time_ms // 1_000 * SECOND


def floor_above(revision: int, seen_ms: int, now_ms: int) -> int:
    """For data that had `revision` at `seen_ms`.

    That revision may be ahead of the clock, as after an import, so the floor also passes it by the time since then. If
    that time is negative, a clock is wrong, and its error counts instead.
    """
    elapsed = at_time(now_ms) - at_time(seen_ms)
    return max(at_time(now_ms), revision + max(SECOND, elapsed, min(-elapsed, DISAGREEMENT_MAX)))
