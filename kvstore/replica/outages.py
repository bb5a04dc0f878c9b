"""The recent periods in which a shard could not renew leases, and the time that they give back to each lease.

Invariant: an outage never moves a deadline earlier, nor further than one TTL beyond the outage's end.
"""

from __future__ import annotations

from typing import NamedTuple

OUTAGES_MAX = 8  # beyond this, the shortest is forgotten


class Outage(NamedTuple):
    """Times are milliseconds on the boot clock."""

    start: int
    end: int
    certain: bool  # False: it began at some time after `start`, and may have been brief


Outages = tuple[Outage, ...]
"""Ordered and disjoint."""


def including(outages: Outages, *more: Outage) -> Outages:
    joined: list[Outage] = []
    for one in sorted((*outages, *more)):
        if joined and one.start <= (last := joined[-1]).end:
            joined[-1] = Outage(last.start, max(last.end, one.end), last.certain or one.certain)
        else:
            joined.append(one)
    while len(joined) > OUTAGES_MAX:
        joined.remove(min(joined[:-1], key=lambda one: one.end - one.start))
    return tuple(joined)


def extended_deadline(outages: Outages, *, started: int, deadline: int, ttl_ms: int) -> int:
    """A lease is not charged for an outage, and afterwards has at least as long as the outage lasted, up to its TTL."""
    for start, end, certain in outages:
        if started < end:
            uncharged = deadline + end - max(start, started) if certain else deadline
            deadline = max(deadline, min(end + ttl_ms, max(uncharged, end + (end - start))))
    return deadline
