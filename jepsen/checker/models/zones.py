"""Narrows operation intervals using the periods in which a register must have held a value.

A value written only once is held for one contiguous period, which includes its write and all its reads. Its zone runs
from the first return among them to the last call, if that is later. Zones cannot overlap, and operations on other
values must take effect outside them.

Invariant: narrowing never excludes a legal order.
Source: Gibbons & Korach 1997.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from jepsen.checker.history import Operation, Value
from jepsen.checker.model import Impossible, Intervals


@dataclass(slots=True)
class Zone:
    """An open interval of positions throughout which the register held `value`."""

    begin: int
    end: int
    value: Value
    last: Operation  # its call ends the zone


def narrow(
    intervals: Intervals,
    members: Mapping[Value, Sequence[Operation]],
    touched: Sequence[tuple[Operation, frozenset[Value]]],
    initial: Value,
) -> Impossible | None:
    """Run one round. `members` has the operations of each value written once; `touched`, each operation's values."""
    zones = []
    for value, operations in members.items():
        begin = -1 if value == initial else min(intervals.ret(one) for one in operations)
        last = max(operations, key=intervals.call)
        if begin < intervals.call(last):
            zones.append(Zone(begin, intervals.call(last), value, last))
    zones.sort(key=lambda zone: zone.begin)
    for number, zone in enumerate(zones[1:]):
        earlier = zones[number]
        if zone.begin < earlier.end:
            return Impossible(earlier.last, f"{zone.value!r} had already replaced {earlier.value!r}")
    begins = [zone.begin for zone in zones]
    for operation, values in touched:
        place = bisect_right(begins, intervals.call(operation)) - 1
        if place >= 0 and zones[place].value not in values:
            intervals.not_called_within(operation, zones[place].begin, zones[place].end)
        place = bisect_right(begins, intervals.ret(operation)) - 1
        if place >= 0 and zones[place].value not in values:
            intervals.not_returned_within(operation, zones[place].begin, zones[place].end)
    return None
