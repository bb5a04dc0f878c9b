"""Finds periods in which no operation completed, and the faults active at the time.

A long outage deserves a look even if the history is valid. Times are client-side nanoseconds since the run started.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from jepsen.checker.history import Annotation, History, Operation

NS = 1_000_000_000
SHORTEST_NS = 2 * NS
"""Shorter gaps are about one election long and are not reported."""
BREATH_NS = NS // 2
"""Clients pause between operations, so a gap shorter than this does not end an outage."""
AFTERMATH_NS = 5 * NS
"""A fault that healed longer ago than this is not blamed for an outage."""
IGNORED = ("poll", "drain")
"""A poll succeeds without the cluster, and a drain waits for leases and rate limits to run out."""


@dataclass(frozen=True, slots=True)
class Outage:
    begin_ns: int
    end_ns: int
    faults: tuple[str, ...]  # faults active during the outage or shortly before it

    @property
    def seconds(self) -> float:
        return (self.end_ns - self.begin_ns) / NS

    @property
    def explained(self) -> bool:
        return bool(self.faults)

    def document(self) -> dict[str, object]:
        return {
            "at_seconds": round(self.begin_ns / NS, 1),
            "seconds": round(self.seconds, 1),
            "faults": list(self.faults),
        }


def find(histories: Iterable[History]) -> list[Outage]:
    """Return the outages, longest first. All histories of a run record the same faults."""
    every = list(histories)
    faults = every[0].annotations if every else []
    operations = [one for history in every for one in history.operations if one.call_ns is not None]
    operations = [one for one in operations if one.f not in IGNORED]
    answers = sorted(one.ret_ns for one in operations if one.known and one.ret_ns is not None)
    outages = []
    last = 0
    for answer in answers:
        if answer - last >= SHORTEST_NS:
            for begin, end in _asked(operations, last, answer):
                if end - begin >= SHORTEST_NS:
                    outages.append(Outage(begin, end, _faults_in(faults, begin, end)))
        last = max(last, answer)
    return sorted(outages, key=lambda one: one.begin_ns - one.end_ns)


def _asked(operations: Iterable[Operation], begin_ns: int, end_ns: int) -> list[tuple[int, int]]:
    """Return the intervals with a request pending; idle time is not an outage."""
    found: list[tuple[int, int]] = []
    calls = ((one.call_ns or 0, end_ns if one.ret_ns is None else one.ret_ns) for one in operations)
    for call, ret in sorted((call, ret) for call, ret in calls if call < end_ns and ret > begin_ns):
        begin, end = max(call, begin_ns), min(ret, end_ns)
        if found and begin - found[-1][1] < BREATH_NS:
            found[-1] = found[-1][0], max(found[-1][1], end)
        else:
            found.append((begin, end))
    return found


def _faults_in(faults: Sequence[Annotation], begin_ns: int, end_ns: int) -> tuple[str, ...]:
    found: dict[str, None] = {}
    for fault in faults:
        if fault.begin_ns is None or fault.begin_ns > end_ns:
            continue
        if fault.end_ns is None or fault.end_ns + AFTERMATH_NS > begin_ns:
            found[fault.f] = None
    return tuple(found)
