"""Checks observations of a counter against real time, without a search."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate

from jepsen.checker.history import Operation, Outcome
from jepsen.workloads.base import Complaint

Observation = tuple[Operation, int]


def check_counter(what: str, increments: Sequence[Operation], seen: Sequence[Observation]) -> Iterator[Complaint]:
    """Each observation includes the increments acknowledged before it began, none that failed or began after it ended,
    and all that an earlier observation included. An increment that is also an observation sees the previous value."""
    possible = {one.index: one for one in increments if one.outcome is not Outcome.FAILED}
    calls = sorted(one.call for one in possible.values())
    acknowledgements = sorted(one.ret for one in increments if one.known)
    ended = sorted(seen, key=lambda pair: pair[0].ret)
    ends = [one.ret for one, _ in ended]
    after = ((one, count + (one.index in possible)) for one, count in ended)
    highest = list(accumulate(after, _higher))
    incremented: dict[int, Operation] = {}
    for one, count in seen:
        text = f"the {one.f} at line {one.line} saw {count} {what}"
        own = one.index in possible
        if own and (other := incremented.setdefault(count, one)) is not one:
            yield Complaint(f"{text}, and so did the {other.f} at line {other.line}", [other, one])
        elif count < (least := bisect_left(acknowledgements, one.call)):
            yield Complaint(f"{text}, but {least} had been acknowledged", [one])
        elif count > (most := bisect_left(calls, one.ret) - own):
            yield Complaint(f"{text}, but at most {most} can have been applied", [one])
        elif (earlier := bisect_left(ends, one.call)) and count < highest[earlier - 1][1]:
            other, reached = highest[earlier - 1]
            yield Complaint(f"{text}, but there were {reached} after line {other.line}", [other, one])


def _higher(first: Observation, second: Observation) -> Observation:
    return second if second[1] > first[1] else first
