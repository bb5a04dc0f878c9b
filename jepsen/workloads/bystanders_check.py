"""Checks that the `bystanders` workload's lease holders, watchers and snapshot readers lost nothing.

The final `drain` returns [leases, watches, snapshots], with times in seconds relative to its own call:

    lease     [keyspace, ttl, calls], as in lease_check.py
    watch     [keyspace, events, records, error], as in observer.py
    snapshot  [keyspace, reads], each read a value or "COMPACTED"

Invariant: a lost lease is excused if its holder was late, or if a fault may have kept its renewals from a leader.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from jepsen.checker.history import History
from jepsen.workloads.base import Complaint, results
from jepsen.workloads.change_log import COMPACTED, disk_was_full
from jepsen.workloads.lease_check import GONE, OK, Call, violation
from jepsen.workloads.observer import check_watch

SHED = "shed"
"""The outcome of a renewal that was refused as OVERLOADED."""
HARMLESS_FAULTS = frozenset({"clock", "disk-full", "drain", "merge", "move", "scatter", "split", "transfer"})
"""They leave every node running and reachable."""
AFTERMATH_SECONDS = 5.0
"""After healing, nodes restart, elect leaders and are dialled again."""


def check_bystanders(history: History) -> Iterator[Complaint]:
    for drain, (leases, watches, snapshots) in results(history, "drain"):
        origin_ns, problems = drain.call_ns or 0, []
        outages = [
            (((one.begin_ns or 0) - origin_ns) / 1e9, ((one.end_ns or origin_ns) - origin_ns) / 1e9 + AFTERMATH_SECONDS)
            for one in history.annotations
            if one.f not in HARMLESS_FAULTS
        ]
        for keyspace, ttl, rows in leases:
            calls = [Call(*row) for row in rows]
            if why := violation(ttl, calls) or _needless_loss(ttl, calls, outages):
                problems.append(f"a lease in {keyspace} {why}, at {origin_ns / 1e9 + calls[-1].received:.1f} s")
        may_compact = disk_was_full(history, drain)
        for keyspace, events, records, error in watches:
            problems += [
                f"in {keyspace}, {why}" for why in check_watch(events, records, error, may_compact=may_compact)
            ]
        for keyspace, reads in snapshots:
            if COMPACTED in reads and not may_compact:
                problems.append(f"an open snapshot of {keyspace} was compacted")
            if len(set(reads) - {COMPACTED}) > 1:
                problems.append(f"an open snapshot of {keyspace} changed: {list(reads)}")
        yield from (Complaint(text, [drain]) for text in problems)


def _needless_loss(ttl: float, calls: Sequence[Call], outages: Sequence[tuple[float, float]]) -> str | None:
    if calls[-1].outcome != GONE:
        return None
    renewed, *attempts = calls[max(at for at, call in enumerate(calls) if call.outcome == OK) :]
    if any(later.sent - earlier.sent > ttl / 2 for earlier, later in pairwise([renewed, *attempts])):
        return None
    if {call.outcome for call in attempts if call.sent < renewed.sent + ttl} - {GONE} == {SHED}:
        return "was lost because its renewals were refused as overloaded"
    if any(begin < calls[-1].received and renewed.sent < end for begin, end in outages):
        return None
    return "was lost although its holder kept renewing and no fault was in the way"
