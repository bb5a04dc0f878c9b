"""Decides when a cancellation, a timeout or the failure of another branch reaches workflow code.

Invariant: the steps in progress are asked to stop, and the code is interrupted once they have ended. Only a forced
           cancellation, which the code never sees, gives them up.
Invariant: while a stop is due, only cleanup and shielded code start steps or children.
Invariant: a stop also waits for the cleanup that the code has reached, except for a wait beyond CLEANUP_WAIT_MS.
Invariant: a shielded step is never asked. A stop need not wait for it, since the shield defers the exception.
"""

import math
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from kvstore.runs.records import Entry
from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine.attempt import after
from kvstore.workflows.engine.cleanup import is_cleanup
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import ABANDON, STOPS, Replay, WorkflowCall

CLEANUP_WAIT_MS = 300_000  # for a sleep, signal, backoff or child


class Stop(NamedTuple):
    time: int
    kind: str  # cancel, timeout, unwind or ABANDON


class Stops:
    def __init__(self, journal: Journal, replay: Replay, workflow: Workflow[..., Any]) -> None:
        self.is_waiting = False  # a stop is due, and waits for steps or for cleanup
        self.cleanup: set[WorkflowCall] = set()  # ready or running steps that the stop lets finish
        self.waits_end: int | None = None  # set while the stop lets sleeps, backoffs or children finish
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
        if journal.forced:
            return Stop(0, ABANDON)
        if replay.unwinding is not None:
            return Stop(replay.returned_at, "unwind")
        if len(replay.stops) > 1 and not (replay.frozen or replay.stops[1].awaits):  # release 0.6 was ending the run
            return Stop(0, ABANDON)
        if journal.cancel is not None and "cancel" not in journal.entries and not (replay.frozen and replay.returned):
            return Stop(journal.cancel.sent_at, "cancel")
        if (deadline := self.deadline) is not None and deadline <= journal.now():
            return Stop(deadline, "timeout")
        return None

    def entry(self, kind: str) -> Entry:
        journal = self._journal
        name = self.requested or "" if kind == ABANDON else ""
        # Without the request's time, a worker of 0.6 may take the request for a second one.
        ref = str(journal.cancel.sent_at) if journal.cancel is not None and kind == "cancel" else ""
        return Entry(kind, kind, name, "completed", journal.now(), ref=ref)

    def last_outcome(self, stop: Stop | None, call: WorkflowCall) -> float:
        """The time by which a wait must have ended for the code to see that before the stop."""
        if stop is None:
            return math.inf
        if stop.kind != ABANDON and is_cleanup(call.sites):
            return max(stop.time, call.time) + CLEANUP_WAIT_MS
        return 0 if stop.kind == "unwind" else stop.time

    def take(
        self,
        running: Collection[WorkflowCall],
        interrupted: Iterable[WorkflowCall],
        ready: Iterable[WorkflowCall],
        waiting: Iterable[WorkflowCall],
    ) -> Stop | None:
        """The stop to deliver now. The `interrupted` steps must run again first."""
        stop, self.waits_end = self.due(), None
        if stop is not None and stop.kind != ABANDON and not (self._replay.returned and stop.kind in STOPS):
            self.cleanup.intersection_update(running)
            steps = (*ready, *running) if self._replay.interrupted else ready
            self.cleanup.update(call for call in steps if is_cleanup(call.sites))
            self.waits_end = self._end_of_waits(stop, waiting)
            if self.waits_end or self.cleanup or any(not call.is_shielded for call in (*running, *interrupted)):
                self.is_waiting = True
                return None
        self.is_waiting = False
        self.cleanup.clear()
        return stop

    def spares(self, call: WorkflowCall) -> bool:
        """Whether a step may start and go on although a stop is due."""
        return call in self.cleanup or call.is_shielded

    def holds_back(self, child: WorkflowCall) -> bool:
        return self.due() is not None and not (child.is_shielded or is_cleanup(child.sites))

    def _end_of_waits(self, stop: Stop, waiting: Iterable[WorkflowCall]) -> int | None:
        """The next end of a wait in cleanup. The limit follows from stored times, since the run may suspend."""
        now, ends = self._journal.now(), []
        for call in waiting:
            if is_cleanup(call.sites) and now < (limit := int(self.last_outcome(stop, call))):
                end = limit if call.kind == "child" else self._journal.entries[call.position].due_at
                if end is not None and end <= limit:
                    ends.append(end)
        return min(ends, default=None)
