"""Checks that a cluster served while a minority had permanent faults.

    inject  returns [healthy nodes, [[fault, node, details], ...]] once the last fault is in place; its value
            is `flush_delay`
    layout  returns a `Shard` for each shard; none if a healthy node did not answer
    ready   asks the node `key` for readiness, and returns None or the refusal
    serve   writes and reads the shard `value` through the node `key` or the CLIENT, and returns None or the failure
    work    spans the judged period, and returns [[workload, changes that succeeded in it, others], ...]
    drain   returns [[home shard, ttl, calls], ...], with calls as in lease_check.py, relative to its own

From SETTLE_SECONDS after the last fault, for each shard that has most of its voters on healthy nodes:

- healthy nodes and the client serve each write and read within SERVE_SECONDS;
- so does a sick node, unless it says meanwhile that it is not ready;
- no healthy node stays unready for SERVE_SECONDS;
- no node with an UNFIT fault stays its leader for LEAD_SECONDS; with `stall-state`, `flush_delay` later.

Its leases survive from the first fault on. If every shard has such a majority, each workload also changes data.

Invariant: a history without probes of the judged period fails.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

import msgspec

from jepsen.checker.history import History, Operation
from jepsen.workloads.base import Complaint, results
from jepsen.workloads.lease_check import OK, Call, unanswered_renewals, violation
from kvstore.server.multiraft.flush import PUT_OFF_INTERVALS

CLIENT = "the client"
LEAD_SECONDS = 10.0
"""The time that an unhealthy node has to give up its leaders."""
SETTLE_SECONDS = 2 * LEAD_SECONDS
"""Also covers an election, and LEAD_SECONDS of waiting for the flush that reveals a stalled state file."""
SERVE_SECONDS = 5.0
"""REST's default deadline."""
ATTEMPTS_MIN = 10
"""Fewer changes, as in a shrunk plan, may all fail for their own reasons."""
UNFIT = frozenset({"stall-log", "stall-state", "disk-full", "clock"})
"""A leader with one of these may serve the probes, and do its harm only under load or later."""


def flush_delay(faults: Iterable[str], flush_ms: int) -> float:
    """The seconds by which that wait may be longer. A node postpones its flush while writes keep to the same pages."""
    return max(0.0, (1 + PUT_OFF_INTERVALS) * flush_ms / 1_000 - LEAD_SECONDS) if "stall-state" in faults else 0.0


class Shard(NamedTuple):
    id: int
    has_majority: bool  # of its voters on healthy nodes
    leader: str | None


class Probes:
    def __init__(self, history: History) -> None:
        self._history = history
        ((self._inject, (self._healthy, self._faults)),) = results(history, "inject")
        self._injected = _end(self._inject)
        self._settled = self._injected + SETTLE_SECONDS
        self._layouts = [(one, [Shard(*row) for row in rows]) for one, rows in results(history, "layout")]
        self._polls = results(history, "ready")

    def complaints(self) -> Iterator[Complaint]:
        faults = "; ".join(
            f"{fault} on {node} {msgspec.json.encode(what).decode()}" for fault, node, what in self._faults
        )
        checks = self._unobserved, self._unserved, self._unready, self._unfit, self._lost_leases, self._stuck_work
        for one in (one for check in checks for one in check()):
            yield Complaint(f"{one.text}. Permanent faults: {faults or 'none'}", one.operations)

    def numbers(self) -> dict[str, object]:
        served = [one for one, problem in self._judged("serve") if problem is None]
        failed = [_end(one) - self._injected for one, _ in self._failures()]
        return {
            "served": len(served),
            "served_by_sick": sum(one.key not in (*self._healthy, CLIENT) for one in served),
            "workload_changes": sum(done for _, rows in results(self._history, "work") for _, done, _ in rows),
            "last_failure_seconds": round(max([0.0, *failed]), 1),
        }

    def _judged(self, f: str) -> list[tuple[Operation, Any]]:
        return [(one, output) for one, output in results(self._history, f) if _begin(one) >= self._settled]

    def _kept_majority(self, shard: object, begin: float, end: float) -> bool:
        """Placement may move a replica to a sick node."""
        return not any(
            one.id == shard and not one.has_majority
            for layout, shards in self._layouts
            if begin <= _end(layout) and _begin(layout) <= end
            for one in shards
        )

    def _unobserved(self) -> Iterator[Complaint]:
        if not any(shards for _, shards in self._judged("layout")):
            yield Complaint("the healthy nodes did not list their shards", [self._inject])

    def _failures(self) -> Iterator[tuple[Operation, str]]:
        for one, problem in results(self._history, "serve"):
            if problem is None or not self._kept_majority(one.input, _begin(one), _end(one)):
                continue
            if one.key in (*self._healthy, CLIENT) or self._said_ready(one):
                yield one, problem

    def _said_ready(self, serve: Operation) -> bool:
        """Whether the node did so at every poll during the request."""
        refusals = [
            refusal
            for poll, refusal in self._polls
            if poll.key == serve.key and _begin(serve) <= _end(poll) and _begin(poll) <= _end(serve)
        ]
        return bool(refusals) and not any(refusals)

    def _unserved(self) -> Iterator[Complaint]:
        found: dict[tuple[object, object], list[tuple[Operation, str]]] = {}
        for one, problem in self._failures():
            if _begin(one) >= self._settled:
                found.setdefault((one.key, one.input), []).append((one, problem))
        for (name, shard), failures in found.items():
            who = name if name == CLIENT else f"healthy {name}" if name in self._healthy else f"ready {name}"
            first, problem = failures[0]
            text = f"{who} did not serve shard {shard} {len(failures)} times, first {self._when(first)}: {problem}"
            yield Complaint(text, [one for one, _ in failures])

    def _unready(self) -> Iterator[Complaint]:
        for name in self._healthy:
            polls = [(one, refusal is not None) for one, refusal in self._judged("ready") if one.key == name]
            if run := _lasting(polls, SERVE_SECONDS):
                yield Complaint(f"healthy {name} was not ready {self._when(run[-1])}: {run[-1].output}", run)

    def _unfit(self) -> Iterator[Complaint]:
        delay: Any = self._inject.input
        for name in sorted({node for fault, node, _ in self._faults if fault in UNFIT}):
            only_state = {fault for fault, node, _ in self._faults if node == name} & UNFIT == {"stall-state"}
            begin = self._settled + (delay if only_state else 0)
            layouts = [(one, shards) for one, shards in self._layouts if shards and _begin(one) >= begin]
            for shard in sorted({one.id for _, shards in layouts for one in shards}):
                leads = [(one, Shard(shard, True, name) in shards) for one, shards in layouts]
                if run := _lasting(leads, LEAD_SECONDS):
                    yield Complaint(f"sick {name} still led shard {shard} {self._when(run[-1])}", run)

    def _lost_leases(self) -> Iterator[Complaint]:
        for drain, leases in results(self._history, "drain"):
            if not leases:
                yield Complaint("no lease was granted", [drain])
            for shard, ttl, rows in leases:
                calls, origin = [Call(*row) for row in rows], _begin(drain)
                renewed = origin + max(call.sent for call in calls if call.outcome == OK)
                why = violation(ttl, calls)
                if why is None and self._kept_majority(shard, renewed, origin + calls[-1].received):
                    if unanswered_renewals(ttl, calls):
                        why = "was lost although its holder kept renewing through every healthy node"
                    elif renewed < self._settled <= origin + calls[-1].sent:
                        why = "could not be renewed through any healthy node"
                if why:
                    last = f"its last renewal was at {renewed - self._injected:+.1f} s"
                    yield Complaint(f"a lease in shard {shard} {why}; {last}", [drain])

    def _stuck_work(self) -> Iterator[Complaint]:
        if all(one.has_majority for _, shards in self._layouts for one in shards):
            for work, rows in results(self._history, "work"):
                for name, done, failed in rows:
                    if not done and failed >= ATTEMPTS_MIN:
                        yield Complaint(f"all {failed} changes of the workload {name} failed", [work])

    def _when(self, one: Operation) -> str:
        return f"{_begin(one) - self._injected:.0f} s after the last fault"


def _lasting(samples: Sequence[tuple[Operation, bool]], seconds: float) -> list[Operation]:
    """Return the first consecutive samples that are all true and span this time."""
    runs = ([one for one, _ in run] for true, run in groupby(samples, key=lambda sample: sample[1]) if true)
    return next((run for run in runs if _end(run[-1]) - _begin(run[0]) >= seconds), [])


def _begin(one: Operation) -> float:
    return (one.call_ns or 0) / 1e9


def _end(one: Operation) -> float:
    return (one.ret_ns or 0) / 1e9
