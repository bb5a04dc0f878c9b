"""Checks the `lease` workload.

    lease  returns [ttl, calls]: the sequential calls of one lease's holder
    drain  returns [number of leases, [[key, value], ...]], after every lease should have ended

Times come from the harness's clock, which no fault affects.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from jepsen.checker.history import History
from jepsen.workloads.base import Complaint, results

OK, GONE, FAILED, UNKNOWN = "ok", "gone", "failed", "unknown"
SHED = "shed"
"""The outcome of a renewal that was refused as OVERLOADED."""
DETACHED = "detached"
"""The value of a key that was overwritten without a lease."""
ROUNDING_SECONDS = 0.001


class Call(NamedTuple):
    action: str
    key: str | None
    sent: float  # seconds since the grant was sent
    received: float
    outcome: str


def check_lives(history: History) -> Iterator[Complaint]:
    for one, (ttl, rows) in results(history, "lease"):
        if why := violation(ttl, [Call(*row) for row in rows]):
            yield Complaint(f"the lease at line {one.line} {why}", [one])


def check_leases(history: History) -> Iterator[Complaint]:
    yield from check_lives(history)
    permanent = {}
    for one, (_, rows) in results(history, "lease"):
        calls = [Call(*row) for row in rows]
        unsettled = {call.key for call in calls if call.outcome == UNKNOWN}  # it may be attached after the detach
        for call in calls:
            if (call.action, call.outcome) == ("detach", OK) and call.key not in unsettled:
                permanent[call.key] = one
    for drain, (leases, rows) in results(history, "drain"):
        values = dict(rows)
        if leases:
            yield Complaint(f"{leases} leases never ended", [drain])
        for key, value in rows:
            if value != DETACHED:
                yield Complaint(f"{key} outlived its lease", [drain])
        for key, one in permanent.items():
            if key not in values:
                yield Complaint(f"{key} was deleted although it had been detached", [one, drain])


def unanswered_renewals(ttl: float, calls: Sequence[Call]) -> Sequence[Call]:
    """If the lease was lost although its holder was never late, return the calls from its last renewal on."""
    if calls[-1].outcome != GONE:
        return ()
    last = calls[max(at for at, call in enumerate(calls) if call.outcome == OK) :]
    return () if any(later.sent - earlier.sent > ttl / 2 for earlier, later in pairwise(last)) else last


def violation(ttl: float, calls: Sequence[Call]) -> str | None:
    """Describe the violation if the lease ended early or came back, else return None."""
    safe_until, ended, revoked = 0.0, False, False
    attached = set()
    for call in calls:
        if call.action == "revoke":
            revoked |= call.outcome != FAILED
            ended |= call.outcome in (OK, GONE)
        elif call.outcome == GONE and (call.action != "read" or call.key in attached):
            if not revoked and call.received < safe_until - ROUNDING_SECONDS:
                return f"ended at least {(safe_until - call.received) * 1_000:.0f} ms early"
            ended = True
        elif call.outcome == OK and call.action not in ("read", "detach"):
            if ended:
                return f"accepted `{call.action}` after it had ended"
            if call.action == "attach":
                attached.add(call.key)
            elif call.action != "inspect":
                safe_until = call.sent + ttl
    return None
