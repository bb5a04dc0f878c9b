"""Checks that the `bystanders` workload's lease holders, watchers and snapshot readers lost nothing.

The final `drain` returns [leases, watches, snapshots], with times in seconds relative to its own call:

    lease     [keyspace, ttl, calls], as in lease_check.py
    watch     [keyspace, events, records, error], as in observer.py
    snapshot  [keyspace, reads], each read a value or "COMPACTED"

Invariant: an outage excuses no lost lease, since the holder is not charged for it (docs/leases.md). A loss is excused
    only if, for half the TTL, the holder was late or was kept from a leader that may have been working, or if the
    lease may have used up its extensions.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from jepsen.checker.history import Annotation, History
from jepsen.workloads.base import Complaint, results
from jepsen.workloads.change_log import COMPACTED, disk_was_full
from jepsen.workloads.lease_check import GONE, SHED, Call, unanswered_renewals, violation
from jepsen.workloads.observer import check_watch
from kvstore.server.state.leases import GRACES_MAX

HARMLESS_FAULTS = frozenset({"clock", "disk-full", "drain", "merge", "move", "scatter", "split", "transfer"})
"""They leave every node running and reachable."""
AFTERMATH_SECONDS = 5.0
"""After healing, nodes restart, elect leaders and are dialled again."""
REPEATED_FAULTS = frozenset({"flapping", "kill-often"})
"""One injection interrupts a shard many times."""


class Fault(NamedTuple):
    name: str
    begin: float
    end: float
    cuts_clients: bool  # from nodes that may still form a quorum; a node that is alone cannot expire anything


def check_bystanders(history: History) -> Iterator[Complaint]:
    for drain, (leases, watches, snapshots) in results(history, "drain"):
        origin_ns, problems = drain.call_ns or 0, []
        faults = [_fault(one, origin_ns) for one in history.annotations if one.f not in HARMLESS_FAULTS]
        for keyspace, ttl, rows in leases:
            calls = [Call(*row) for row in rows]
            if why := violation(ttl, calls) or _needless_loss(ttl, calls, faults):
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


def _needless_loss(ttl: float, calls: Sequence[Call], faults: Sequence[Fault]) -> str | None:
    if not (last := unanswered_renewals(ttl, calls)):
        return None
    renewed, *attempts = last
    if {call.outcome for call in attempts if call.sent < renewed.sent + ttl} - {GONE} == {SHED}:
        return "was lost because its renewals were refused as overloaded"
    begin, end = renewed.sent, calls[-1].received
    nearby = [one for one in faults if one.begin < end and begin < one.end + AFTERMATH_SECONDS]
    if sum(GRACES_MAX + 1 if one.name in REPEATED_FAULTS else 1 for one in nearby) > GRACES_MAX:
        return None
    cut_seconds = sum(max(0.0, min(end, one.end) - max(begin, one.begin)) for one in nearby if one.cuts_clients)
    if cut_seconds > ttl / 2:
        return None
    names = ", ".join(one.name for one in nearby) or "none"
    return f"was lost although its holder kept renewing and no fault was in the way (faults nearby: {names})"


def _fault(one: Annotation, origin_ns: int) -> Fault:
    links: Any = one.value if one.f == "partition-halves" else ()
    cuts_clients = one.f == "partition-clients" or sum(link.startswith("clients>") for link in links) > 1
    return Fault(
        one.f, ((one.begin_ns or 0) - origin_ns) / 1e9, ((one.end_ns or origin_ns) - origin_ns) / 1e9, cuts_clients
    )
