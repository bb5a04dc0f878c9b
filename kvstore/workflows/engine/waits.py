"""The calls of one run that wait for a time or a message, and the order in which they end.

Invariant: waits end in the order in which their timers and messages occurred, however late the worker is. A wait for a
           signal times out only if the inbox was read after its deadline.
Invariant: a wait takes the oldest unread signal that fits its type. One that does not fit is only marked as rejected,
           and every later execution tries it again, since the code may have changed.
Invariant: only a fault of the value rejects a signal. A fault of the worker, such as a missing key, pauses the run.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.runs.records import Diagnosis, Entry, Failure, Message
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import WorkflowCall, label
from kvstore.workflows.engine.scheduler import CannotContinue
from kvstore.workflows.errors import PayloadError

# No event announces new code, so a run that waits beside a rejected signal wakes after a quarter of that signal's age.
RECHECK_MS_MIN = 5_000
RECHECK_MS_MAX = 3_600_000


class End(NamedTuple):
    time: int
    entry: Entry
    signal: Message | None = None


class Waits:
    def __init__(self, journal: Journal) -> None:
        self.calls: dict[WorkflowCall, None] = {}
        self.needs_inbox = False  # a timeout is due. Check the inbox before the next call of `end_due`
        self._journal = journal
        self._expired: set[WorkflowCall] = set()  # those whose deadline had passed at the last such check
        self._misfits: defaultdict[str, set[str]] = defaultdict(set)  # the ids of signals, by the type that they fail
        self._problems: dict[Message, Failure] = {}  # that are not marked yet
        self._signal_found = False  # a new wait has one in the inbox

    def add(self, call: WorkflowCall) -> None:
        self.calls[call] = None
        self._signal_found |= call.kind == "signal" and bool(self._journal.signals.get(call.name))

    def discard(self, call: WorkflowCall) -> None:
        self.calls.pop(call, None)
        self._expired.discard(call)

    def describe(self) -> list[str]:
        return list(dict.fromkeys(label(call.kind, call.name) for call in self.calls))[:5]

    def next_time(self) -> int | None:
        journal = self._journal
        times = [journal.entries[call.position].due_at for call in self.calls]
        names = {call.name for call in self.calls if call.kind == "signal"}
        if sent := [one.sent_at for name in names for one in journal.signals.get(name, ()) if one.error]:
            now = journal.now()
            times.append(now + min(max((now - max(sent)) // 4, RECHECK_MS_MIN), RECHECK_MS_MAX))
        return min((time for time in times if time is not None), default=None)

    def end_due(self, until: Callable[[WorkflowCall], float], deliver: Callable[[WorkflowCall, Entry], None]) -> bool:
        """End each wait that was over by its `until`. Returns whether another call may end more."""
        self.needs_inbox = self._signal_found = False
        if not self.calls:
            return False
        now = self._journal.now()
        ends = {call: end for call in self.calls if (end := self.end_of(call, now))}
        due = sorted((one for one in ends if ends[one].time <= until(one)), key=lambda one: ends[one].time)
        for call in due:
            if call not in self.calls:
                continue
            _, entry, signal = ends[call]
            if signal is not None:
                if (taken := self._take(call, entry, signal)) is None:
                    break
                entry = taken
            elif call.kind == "signal":
                if not self._has_expired(call):
                    self._expired.update(one for one in due if one.kind == "signal" and not ends[one].signal)
                    self.needs_inbox = True
                    break
                self._journal.expect_timeout(call.name)
            self.discard(call)
            deliver(call, entry)
            if call.kind == "signal" or self._signal_found:
                break  # the code may now wait for a signal that is older than the remaining timers
        return bool(due)

    def end_of(self, call: WorkflowCall, now: int) -> End | None:
        """When and how a wait ended, if it has."""
        journal = self._journal
        entry = journal.entries[call.position]
        if call.kind == "child" and (message := journal.children.get(call.position)):
            entry = replace(entry, in_doubt=message.in_doubt, had_compensations=message.had_compensations)
            return End(message.sent_at, replace(entry, status=message.name, value=message.value, error=message.error))
        if call.kind == "compensation" and journal.forced:  # its last attempt need not wait
            return End(now, entry)
        signal = self._oldest_signal(call) if call.kind == "signal" else None
        # A wait with a timeout of 0 takes whatever is there, whichever clock dated it.
        if signal and (entry.due_at in (None, entry.started_at) or min(signal.sent_at, now) <= (entry.due_at or 0)):
            taken = replace(entry, status="completed", value=signal.value, ref=signal.id)
            return End(min(signal.sent_at, entry.due_at or signal.sent_at), taken, signal)
        if entry.due_at is None or entry.due_at > now:
            return None
        if call.kind == "signal":
            error = Failure("TimeoutError", f"signal {call.name!r} did not arrive in time")
            return End(entry.due_at, replace(entry, status="failed", error=error))
        return End(entry.due_at, replace(entry, status="completed"))

    def mark_rejections(self) -> None:
        """Call this after the waits have had their turns, since one may take a signal that another could not."""
        while self._problems:
            self._journal.reject(*self._problems.popitem())

    def _oldest_signal(self, call: WorkflowCall) -> Message | None:
        misfits = self._misfits[repr(call.hint)]
        return next((one for one in self._journal.signals.get(call.name, ()) if one.id not in misfits), None)

    def _has_expired(self, call: WorkflowCall) -> bool:
        journal = self._journal
        entry = journal.entries[call.position]
        claimed_later = entry.started_at < (entry.due_at or 0) < journal.run.updated_at
        return claimed_later or call in self._expired

    def _take(self, call: WorkflowCall, entry: Entry, signal: Message) -> Entry | None:
        """None if the signal does not fit."""
        journal = self._journal
        try:
            if journal.rules and signal.value is not None:  # under rules 0, the workflow gets the error
                rivals = (one.hint for one in self.calls if (one.kind, one.name) == ("signal", call.name))
                payloads = journal.payloads.reading(noted=signal.noted)
                received = payloads.receive_signal(signal.value, call.hint, rivals, f"signal {call.name!r}")
                entry = replace(entry, validated=received.validated)
        except Exception as error:
            if not isinstance(error, PayloadError) and journal.cancel is None:  # a cancelled run must compensate
                problem = f"signal {call.name!r} cannot be read: {error}, and then retry the run"
                quotes_no_value = isinstance(Failure.of(error).message, Diagnosis)
                raise CannotContinue(Diagnosis(problem) if quotes_no_value else problem) from error
            self._misfits[repr(call.hint)].add(signal.id)
            if signal.error is None:
                self._problems[signal] = replace(Failure.of(error), traceback="")
            return None
        self._problems.pop(signal, None)
        journal.consume(signal)
        return entry
