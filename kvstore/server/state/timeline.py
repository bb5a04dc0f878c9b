"""Upper bounds on the start times of any number of timers, in a few spans.

A timer's serial number is about 1,000 times its entry's timestamp. While clocks behave, timestamps differ from the
monotonic clock by a constant, so one span describes all timers. A clock jump or a stall only begins a new span: the
bounds are always measured, and timestamps merely make them compress well.

Invariant: spans are ordered and disjoint, and no timer started later than `Span.start` of its serial number.
Invariant: `shifted`, `before`, `after` and `loosest` are part of apply, so their results must never change.
"""

from bisect import bisect_left
from collections.abc import Callable
from itertools import pairwise
from operator import attrgetter

import msgspec

SERIALS_PER_MS = 1_000
SPANS_MAX = 32
JITTER_MS = 100  # a span tolerates entries that are applied this much earlier or later than its first


class Span(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """Two bounds that hold for all serial numbers from `first` to `last`. Times are milliseconds."""

    first: int
    last: int
    offset: int
    latest: int

    def start(self, serial: int) -> int:
        return min(serial // SERIALS_PER_MS + self.offset, self.latest)


Timeline = tuple[Span, ...]
_LAST = attrgetter("last")


def span_of(timeline: Timeline, serial: int) -> Span | None:
    at = bisect_left(timeline, serial, key=_LAST)
    return timeline[at] if at < len(timeline) and timeline[at].first <= serial else None


def lowered(timeline: Timeline, serials: list[int], times: list[int]) -> list[int]:
    """For each serial number, the earlier of its time and its start, if it has one."""
    times, lasts = list(times), list(map(_LAST, timeline))
    for place, serial in enumerate(serials if timeline else ()):
        if (at := bisect_left(lasts, serial)) < len(lasts) and (span := timeline[at]).first <= serial:
            if (start := serial // SERIALS_PER_MS + span.offset) > span.latest:  # `Span.start`, without the calls
                start = span.latest
            if start < times[place]:
                times[place] = start
    return times


def appended(timeline: Timeline, first: int, last: int, now: int, jitter_ms: int) -> Timeline:
    """Add the newest timers, which started by `now`. Their bounds are at most twice the jitter too late."""
    offset = now - first // SERIALS_PER_MS
    if timeline and 0 <= (tail := timeline[-1]).offset - offset <= 2 * jitter_ms:
        return (*timeline[:-1], Span(tail.first, last, tail.offset, now))
    return (*timeline, Span(first, last, offset + jitter_ms, now))


def extended(timeline: Timeline, first: int, last: int, now: int) -> Timeline:
    """Like `appended`, and thinned if it has grown long."""
    timeline = appended(timeline, first, last, now, JITTER_MS)
    return thinned(timeline, now) if len(timeline) > 2 * SPANS_MAX else timeline


def shifted(timeline: Timeline, ms: int) -> Timeline:
    return tuple(Span(one.first, one.last, one.offset + ms, one.latest + ms) for one in timeline)


def before(timeline: Timeline, serial: int) -> Timeline:
    """The part below a serial number."""
    return tuple(
        Span(one.first, min(one.last, serial - 1), one.offset, one.latest) for one in timeline if one.first < serial
    )


def after(timeline: Timeline, serial: int) -> Timeline:
    """The part above a serial number."""
    return tuple(
        Span(max(one.first, serial + 1), one.last, one.offset, one.latest) for one in timeline if one.last > serial
    )


def loosest(one: Timeline, other: Timeline) -> Timeline:
    """Bounds for the timers of two shards together, whose serial numbers may coincide."""
    return _combined(one, other, max)


def tightest(one: Timeline, other: Timeline) -> Timeline:
    """The best of two measurements of the same timers."""
    return _combined(one, other, min)


def _combined(one: Timeline, other: Timeline, pick: Callable[[list[int]], int]) -> Timeline:
    edges = sorted({edge for span in (*one, *other) for edge in (span.first, span.last + 1)})
    result = []
    for first, stop in pairwise(edges):
        if spans := [span for span in (span_of(one, first), span_of(other, first)) if span is not None]:
            offset, latest = pick([span.offset for span in spans]), pick([span.latest for span in spans])
            result.append(Span(first, stop - 1, offset, latest))
    return tuple(result)


def excess(loose: Span, tight: Span) -> int:
    """By how much `loose` overstates a start time within `tight`, at most."""
    knee = max(tight.first, min(tight.last, (tight.latest - tight.offset) * SERIALS_PER_MS))
    return max(loose.start(serial) - tight.start(serial) for serial in (tight.first, knee, tight.last))


def thinned(timeline: Timeline, now: int) -> Timeline:
    """At most SPANS_MAX spans. Joins the neighbours that lose the least precision, relative to their age."""
    spans = list(timeline)

    def join(at: int) -> tuple[float, Span]:
        left, right = spans[at : at + 2]
        both = Span(left.first, right.last, max(left.offset, right.offset), max(left.latest, right.latest))
        if left.offset == right.offset and excess(both, left) <= 2 * JITTER_MS and not excess(both, right):
            return 0, both  # pieces of one measurement; the offset stays, so errors cannot add up
        return max(excess(both, one) / max(1, now - one.start(one.last)) for one in (left, right)), both

    costs = [join(at)[0] for at in range(len(spans) - 1)]
    while costs and (len(spans) > SPANS_MAX or not min(costs)):
        at = costs.index(min(costs))
        spans[at : at + 2] = [join(at)[1]]
        del costs[at]
        for neighbour in range(max(0, at - 1), min(at + 1, len(costs))):
            costs[neighbour] = join(neighbour)[0]
    return tuple(spans)
