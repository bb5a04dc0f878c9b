"""Where revisions continue after a restore or a recovery, which cannot know those that were issued meanwhile.

The clock gives the floor: it advances by SECOND each second, which is more than any shard sustains. So the floor is
above the revisions of every cluster that has had this data, whichever backup each one began with.

Invariant: a floor is not ahead of the clock unless the data was. A later restore of an older backup could not pass it.
Invariant: until 2044 the floor is below 10^14, from where etcd clients that use lua-cjson round numbers.
"""

SECOND = 1 << 17
EPOCH_SECONDS = 1_577_836_800  # 2020: early enough to pass two recoveries by releases before 0.6, of 10^13 each
DISAGREEMENT_MAX = 10**12  # four months of 100,000 writes per second


def at_time(time_ms: int) -> int:
    return max(0, time_ms // 1_000 - EPOCH_SECONDS) * SECOND


def floor_above(revision: int, seen_ms: int, now_ms: int) -> int:
    """For data that had `revision` at `seen_ms`.

    That revision may be ahead of the clock, as after an import, so the floor also passes it by the time since then. If
    that time is negative, a clock is wrong, and its error counts instead.
    """
    elapsed = at_time(now_ms) - at_time(seen_ms)
    return max(at_time(now_ms), revision + max(SECOND, elapsed, min(-elapsed, DISAGREEMENT_MAX)))
