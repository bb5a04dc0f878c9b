"""Decides when a cancellation, a timeout or the failure of another branch reaches workflow code.

Invariant: the code is interrupted once its steps have ended or had their time.
Invariant: while a stop is due, only cleanup and shielded code start steps or children.
Invariant: a stop also waits for the cleanup that the code has reached meanwhile, for LONG_GRACE_MS in all.
Invariant: a shielded step is never told to end. A stop need not wait for it, since the shield defers the exception.
Invariant: a second stop ends the run. It interrupts the code again, and is followed by ABANDON, to which every call
           counts as cleanup.
Invariant: a run that is ending starts no step, such as a compensation, until the children that it has cancelled have
           stopped or had their time. The same holds for the steps that its code has given up.
"""

import math
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from kvstore.runs.control import BY_PARENT
from kvstore.runs.records import Entry, Message
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine.attempt import after
from kvstore.workflows.engine.cleanup import is_cleanup
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import ABANDON, STOPS, Replay, WorkflowCall

STOP_GRACE_MS = 5_000  # how long async steps may continue after a cancellation, timeout or failure
THREAD_GRACE_MS = 10_000  # the same for plain steps, after a cancellation or timeout. Then they are abandoned
LONG_GRACE_MS = 300_000  # for cancelled children, cleanup steps, and steps that were given up
CLOCK_ERROR_MS = 1_000  # between two estimates of the store's time
SUSPECT_CRASHES = 3  # in a row. The steps that they have interrupted may be their cause


class Stop(NamedTuple):
    time: int
    kind: str  # cancel, timeout, unwind or ABANDON


class Stops:
    def __init__(self, journal: Journal, replay: Replay, workflow: Workflow[..., Any]) -> None:
        self.grace_end: int | None = None  # set while a stop waits for steps
        self.cancelled_at: int | None = None  # from then on, running steps see that they are cancelled
        self.cleanup: set[WorkflowCall] = set()  # ready or running steps that the stop lets finish
        self._cleanup_end = 0
        self._waits_end: int | None = None  # set while the stop lets sleeps, backoffs or children finish
        self._journal = journal
        self._replay = replay
        run = journal.run
        began = max(run.retried_at or run.continued_at or run.created_at, run.timeout_from or 0)
        self._time_limit = None if workflow.timeout is None else after(began, workflow.timeout)
        one_slot = workflow.flow is not None and workflow.flow.limit.concurrency == 1
        self.exclusive = one_slot or workflow.overlap == "skip" or run.exclusive

    @property
    def deadline(self) -> int | None:
        """When the run times out, if it still can."""
        replay, entries = self._replay, self._journal.entries
        if replay.frozen and (replay.returned or "cancel" in entries):
            return None
        return None if replay.compensating or "timeout" in entries else self._time_limit

    @property
    def requested(self) -> str | None:
        """The kind of the run's first stop, whether or not the code has seen it."""
        if self._replay.stops:
            return self._replay.stops[0].kind
        if self._journal.cancel is not None:
            return "cancel"
        return "timeout" if (self._time_limit or math.inf) <= self._journal.now() else None

    def due(self) -> Stop | None:
        """The stop that the code has not seen yet."""
        journal, replay = self._journal, self._replay
        if replay.compensating:
            return None
        if replay.unwinding is not None:
            return Stop(replay.returned_at, "unwind")
        if len(replay.stops) > 1 and not replay.frozen:
            return Stop(replay.stops[1].finished_at or 0, ABANDON)
        if journal.cancel is not None:
            if (first := journal.entries.get("cancel")) is None:
                if not (replay.frozen and replay.returned):
                    return Stop(journal.cancel.sent_at, "cancel")
            elif _is_later(journal.cancel, first):
                return Stop(journal.cancel.sent_at, ABANDON if replay.frozen else "cancel")
        if (deadline := self.deadline) is not None and deadline <= journal.now():
            return Stop(deadline, "timeout")
        return None

    def entry(self, kind: str) -> Entry:
        journal = self._journal
        position = f"{kind}-again" if kind in journal.entries else kind
        name = self.requested or "" if kind == ABANDON else ""
        ref = str(journal.cancel.sent_at) if journal.cancel is not None and kind == "cancel" else ""
        return Entry(position, kind, name, "completed", journal.now(), ref=ref)

    @property
    def skips_interrupted_steps(self) -> bool:
        """Such steps usually run again before a stop. One that ends its workers would keep the run from ever ending."""
        return self._journal.run.crashes >= SUSPECT_CRASHES and self.due() is not None

    def last_outcome(self, stop: Stop | None, call: WorkflowCall) -> float:
        """The time by which a wait must have ended for the code to see that before the stop."""
        if stop is None:
            return math.inf
        if _cleans_up(stop, call):
            return stop.time + LONG_GRACE_MS
        return 0 if stop.kind == "unwind" else stop.time

    def take(
        self,
        running: Collection[WorkflowCall],
        interrupted: Iterable[WorkflowCall],
        ready: Iterable[WorkflowCall],
        waiting: Iterable[WorkflowCall],
    ) -> Stop | None:
        """The stop to deliver now. The `interrupted` steps must run again first."""
        if (stop := self.due()) is not None and not (self._replay.returned and stop.kind in STOPS):
            now = self._journal.now()
            self.grace_end = self.grace_end or now + STOP_GRACE_MS
            if self._journal.cancel is not None or (self._time_limit or math.inf) <= now:
                self.cancelled_at = self.cancelled_at or now
            self._cleanup_end = self._cleanup_end or now + LONG_GRACE_MS
            self.cleanup.intersection_update(running)
            self._waits_end = None
            if now < self._cleanup_end and not self.skips_interrupted_steps:
                steps = (*ready, *running) if self._replay.interrupted else ready
                self.cleanup.update(call for call in steps if _cleans_up(stop, call))
                self._waits_end = self._end_of_waits(stop, waiting, now)
            busy = any(not call.is_shielded for call in (*running, *interrupted))
            if self._waits_end or ((busy or self.cleanup) and now < (self._steps_end(running) or math.inf)):
                return None
        self.grace_end = self.cancelled_at = self._waits_end = None
        self._cleanup_end = 0
        self.cleanup.clear()
        return stop

    def spares(self, call: WorkflowCall) -> bool:
        """Whether a step may start and go on although a stop is due."""
        return call in self.cleanup or call.is_shielded

    def holds_back(self, child: WorkflowCall) -> bool:
        return (stop := self.due()) is not None and not (child.is_shielded or _cleans_up(stop, child))

    def next_time(self, running: Collection[WorkflowCall]) -> int | None:
        """When the waiting stop needs another look."""
        return self._waits_end or self._steps_end(running)

    def _end_of_waits(self, stop: Stop, waiting: Iterable[WorkflowCall], now: int) -> int | None:
        """The next end of a wait in cleanup. The grace counts from the stop's own time, since the run may suspend."""
        limit, entries = stop.time + LONG_GRACE_MS, self._journal.entries
        cleanup = (call for call in waiting if _cleans_up(stop, call))
        ends = (limit if call.kind == "child" else entries[call.position].due_at for call in cleanup)
        return min((end for end in ends if end is not None and end <= limit), default=None) if now < limit else None

    def _steps_end(self, running: Iterable[WorkflowCall]) -> int | None:
        """When a stop no longer waits for the running steps. A mere failure of another branch waits for threads."""
        end = self._ordinary_end(call for call in running if not call.is_shielded)
        return max(end, self._cleanup_end) if self.cleanup and end is not None else end

    def _ordinary_end(self, running: Iterable[WorkflowCall]) -> int | None:
        timeouts = [call.request.step.timeout or 0 for call in running if call.request.step.threaded]
        if not timeouts:
            return self.grace_end
        if self.cancelled_at is None:
            return self._time_limit
        return max(self.cancelled_at + THREAD_GRACE_MS, after(self.cancelled_at, max(timeouts)))

    def must_outlast(self, ready: Iterable[WorkflowCall]) -> bool:
        """Whether a step that the code has given up must end before the run does, or before its compensations begin."""
        replay = self._replay
        if self.exclusive or replay.compensations:
            return True
        return replay.returned and any(one.kind == "compensation" for one in ready)

    @property
    def waits_for_leftovers(self) -> bool:
        """Whether the run is ending, and must let abandoned work stop. A result need not wait for a race's losers."""
        replay = self._replay
        if replay.outcome is not None and replay.outcome.status in ("completed", "pending"):
            return self.exclusive
        return (replay.returned or replay.interrupted) and replay.unwinding is None

    def children_end(self) -> int | None:
        """Until when the run waits for cancelled children, if it does."""
        journal = self._journal
        if not (journal.cancelled_children and self.waits_for_leftovers):
            return None
        times = (time for position, time in journal.cancelled_children.items() if position not in journal.children)
        end = max(times, default=0) + LONG_GRACE_MS
        return end if end > journal.now() else None


def _cleans_up(stop: Stop, call: WorkflowCall) -> bool:
    return stop.kind == ABANDON or is_cleanup(call.sites)


def _is_later(request: Message, first: Entry) -> bool:
    """Each request replaces the previous one in the inbox. Releases before 0.6.0 did not note which one they saw."""
    if request.id == BY_PARENT:
        return False
    return first.ref != str(request.sent_at) if first.ref else request.sent_at > first.started_at + CLOCK_ERROR_MS
