"""Checks that keys never expire early, do expire eventually, and produce a delete event.

    operation  input                 output
    put        [ttl, value, method]  the revision
    renew      [ttl]                 true or "missing"
    read                             the value or "missing"
    ttl                              the seconds left, null or "missing"
    poll                             [[[key, value or null, seconds since arrival], ...], the watch's error or null]
    drain                            [[key, value, seconds left], ...], after waiting for short TTLs and the watch

A TTL of null makes the key permanent. Values are unique and nothing is deleted explicitly.

Invariant: times come from the harness's clock, which no fault affects. A TTL counts from its operation's invocation and
    an expiry from its observation, so no delay can make a correct store look early.
Invariant: a key may be early only after a reboot, which is counted by the store's time, and only by as much as the
    nodes' clocks have differed. The simulator notes each as `reboot [node, the skew of the clocks in ms]`.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from jepsen.checker.history import History, Operation, Outcome
from jepsen.workloads.base import Complaint
from jepsen.workloads.change_log import COMPACTED, may_be_compacted

MISSING = "missing"
REBOOT = "reboot"
SHORT_SECONDS_MAX = 3.0
ROUNDING_SECONDS = 0.002
"""Applies to reported remaining times, not to expiry."""


def _ttl(write: Any) -> float:
    return float(write.input[0] or math.inf)


def _deadline(write: Any) -> float:
    """The earliest time at which the key may expire."""
    return float(write.call_ns / 1e9 + _ttl(write))


def _excused_seconds(history: History, observer: Operation) -> float:
    """How early a key may have expired by then."""
    marks: list[Any] = [one for one in history.annotations if one.begin < observer.ret]
    skews = [one.value[1] for one in marks if one.f == REBOOT]
    jumps = [one.value[1] for one in marks if one.f == "clock"] if skews else []
    offsets: list[int] = [0, *skews, *(-skew for skew in skews), *jumps]
    return len(skews) * (max(offsets) - min(offsets)) / 1_000


def _value(write: Any) -> int | None:
    return write.input[1] if write.f == "put" else None


def _not_superseded(writes: Sequence[Operation], definite: Sequence[Operation]) -> list[Operation]:
    latest = max((one.call for one in definite), default=-1)
    return [one for one in writes if one.ret > latest]


def _complaint(operation: Operation, text: str, writes: Sequence[Operation] = ()) -> Complaint:
    return Complaint(f"the {operation.f} at line {operation.line}: {text}", [operation, *writes])


class TtlCheck:
    def __init__(self, history: History) -> None:
        self.counts: Counter[str] = Counter()
        self._history = history
        self._writes: dict[Any, list[Operation]] = defaultdict(list)  # puts and renewals that may have applied
        self._events: dict[int, list[int | None]] = defaultdict(list)
        self._watching = True
        for one in history.operations:
            refused = one.outcome is Outcome.FAILED or one.refused is not None or one.output == MISSING
            if one.f in ("put", "renew") and not refused:
                self._writes[one.key].append(one)

    def run(self) -> list[Complaint]:
        complaints: list[Complaint] = []
        known: list[Any] = [one for one in self._history.operations if one.known]
        for one in known:
            if one.output == MISSING:
                complaints += self._missing(one.key, one)
            elif one.f == "ttl":
                complaints += self._remaining(one.key, one.output, one)
            elif one.f == "read":
                complaints += self._present(one.key, one.output, one)
            elif one.f == "poll":
                complaints += self._poll(one)
        return complaints + [complaint for one in known if one.f == "drain" for complaint in self._drain(one)]

    def _current(self, key: int, read: Operation) -> list[Operation]:
        """The writes that may have been the key's last during the read."""
        writes = [one for one in self._writes[key] if one.call < read.ret]
        return _not_superseded(writes, [one for one in writes if one.ret < read.call])

    def _missing(self, key: int, read: Any) -> Iterator[Complaint]:
        if any(one.ret < read.call for one in self._writes[key]):
            self.counts["reads_of_expired_keys"] += 1
            yield from self._early(key, self._current(key, read), read.ret_ns / 1e9, read)

    def _present(self, key: int, value: int, read: Operation) -> Iterator[Complaint]:
        puts = [one for one in self._writes[key] if one.f == "put" and one.call < read.ret]
        if value not in map(_value, _not_superseded(puts, [one for one in puts if one.ret < read.call])):
            yield _complaint(read, f"key {key} has the overwritten or unwritten value {value}", puts)
        elif self._events[key][-1:] == [None] and value in self._events[key]:
            yield _complaint(read, f"key {key} still has the value {value} after its delete event", puts)

    def _remaining(self, key: int, left: float | None, read: Any) -> Iterator[Complaint]:
        writes, seconds = self._current(key, read), left or math.inf
        at = read.ret_ns / 1e9 + ROUNDING_SECONDS + _excused_seconds(self._history, read)
        if not any(_deadline(one) - at <= seconds <= _ttl(one) + ROUNDING_SECONDS for one in writes):
            yield _complaint(read, f"key {key} has the wrong remaining time {left}", writes)

    def _poll(self, poll: Any) -> Iterator[Complaint]:
        events, error = poll.output
        for key, value, age in events:
            earlier = self._events[key]
            puts = {_value(one): one for one in self._writes[key] if one.f == "put"}
            if value is None and earlier and earlier[-1] in puts:
                yield from self._expired(key, puts[earlier[-1]], poll.ret_ns / 1e9 - age, poll)
            elif value not in puts or value in earlier:
                yield _complaint(poll, f"key {key} has a repeated or invented event with the value {value}")
            earlier.append(value)
        if error is not None and self._watching:
            self._watching = False
            if error != COMPACTED or not may_be_compacted(self._history, poll):
                yield _complaint(poll, f"the watch failed with {error} without cause")

    def _expired(self, key: int, put: Operation, at: float, poll: Operation) -> Iterator[Complaint]:
        """A renewal definitely applied to this put if it succeeded before any later put began."""
        writes = self._writes[key]
        later = [one.call for one in writes if one.f == "put" and _value(one) not in self._events[key]]
        renewals = [one for one in writes if one.f == "renew" and one.ret > put.call and (one.call_ns or 0) / 1e9 < at]
        definite = [
            one
            for one in writes
            if one.f == "renew" and one.known and put.ret < one.call and one.ret < min(later, default=math.inf)
        ]
        candidates = _not_superseded([put, *renewals, *definite], definite)
        self.counts["expiries"] += 1
        if (deadline := max(map(_deadline, candidates))) < at:
            self.counts["late_ms_max"] = max(self.counts["late_ms_max"], round((at - deadline) * 1_000))
        yield from self._early(key, candidates, at, poll)

    def _drain(self, drain: Any) -> Iterator[Complaint]:
        rows = {key: (value, left) for key, value, left in drain.output}
        for key in sorted({*self._writes, *rows}):
            events = self._events[key]
            if key in rows:
                writes = self._current(key, drain)
                if all(_ttl(one) <= SHORT_SECONDS_MAX for one in writes):
                    yield _complaint(drain, f"key {key} never expired", writes)
                else:
                    yield from self._remaining(key, rows[key][1], drain)
            else:
                yield from self._missing(key, drain)
            if not self._watching:
                continue
            if lost := [one for one in self._writes[key] if one.f == "put" and one.known and _value(one) not in events]:
                yield _complaint(drain, f"key {key} lacks a put event", lost)
            elif key not in rows and events and events[-1] is not None:
                yield _complaint(drain, f"key {key} expired without a delete event")

    def _early(self, key: int, writes: Sequence[Operation], at: float, observer: Operation) -> Iterator[Complaint]:
        deadline = min(map(_deadline, writes))
        if at + _excused_seconds(self._history, observer) < deadline:
            how = "without a TTL" if deadline == math.inf else f"{deadline - at:.4f} s early"
            yield _complaint(observer, f"key {key} expired {how}", writes)
