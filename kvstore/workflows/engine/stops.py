"""Decides when a cancellation, a timeout or the failure of another branch reaches workflow code.

Invariant: the code is interrupted once its steps have ended or had their time. Only then can a compensation overtake
           a step.
Invariant: a stop also waits for the cleanup steps that the code has reached meanwhile, for LONG_GRACE_MS in all.
Invariant: a run that is ending starts no step, such as a compensation, until the children that it has cancelled have
           stopped or had their time. The same holds for the steps that its code has given up.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from kvstore.workflows.definitions import Workflow
from kvstore.workflows.engine.attempt import after
from kvstore.workflows.engine.cleanup import is_cleanup
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import Replay, WorkflowCall

STOP_GRACE_MS = 5_000  # how long async steps may continue after a cancellation, timeout or failure
THREAD_GRACE_MS = 10_000  # the same for plain steps, after a cancellation or timeout. Then they are abandoned
LONG_GRACE_MS = 300_000  # for cancelled children, cleanup steps, and abandoned threads that hold a slot
SUSPECT_CRASHES = 3  # in a row. The steps that they have interrupted may be their cause


class Stop(NamedTuple):
    time: int
    kind: str  # cancel, timeout or unwind


class Stops:
    def __init__(self, journal: Journal, replay: Replay, workflow: Workflow[..., Any]) -> None:
        self.grace_end: int | None = None  # set while a stop waits for steps
        self.cancelled_at: int | None = None  # from then on, running steps see that they are cancelled
        self.cleanup: set[WorkflowCall] = set()  # ready or running steps that the stop lets finish
        self._cleanup_end = 0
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
        entries = self._journal.entries
        return None if self._replay.returned or "cancel" in entries or "timeout" in entries else self._time_limit

    def due(self) -> Stop | None:
        """The stop that the code has not seen yet."""
        journal = self._journal
        if self._replay.returned:
            return None if self._replay.unwinding is None else Stop(0, "unwind")
        if journal.cancel is not None and "cancel" not in journal.entries:
            return Stop(journal.cancel.sent_at, "cancel")
        if (deadline := self.deadline) is not None and deadline <= journal.now():
            return Stop(deadline, "timeout")
        return None

    @property
    def skips_interrupted_steps(self) -> bool:
        """Such steps usually run again before a stop. One that ends its workers would keep the run from ever ending."""
        return self._journal.run.crashes >= SUSPECT_CRASHES and self.due() is not None

    def take(self, running: Iterable[WorkflowCall], ready: Iterable[WorkflowCall], *, busy: bool) -> Stop | None:
        """The stop to deliver now. `busy` is whether steps are running, or must run again first."""
        if (stop := self.due()) is not None:
            now = self._journal.now()
            self.grace_end = self.grace_end or now + STOP_GRACE_MS
            if self._journal.cancel is not None or (self._time_limit or math.inf) <= now:
                self.cancelled_at = self.cancelled_at or now
            self._cleanup_end = self._cleanup_end or now + LONG_GRACE_MS
            self.cleanup.intersection_update(running)
            if now < self._cleanup_end and not self.skips_interrupted_steps:
                self.cleanup.update(call for call in ready if is_cleanup(call.sites))
            if (busy or self.cleanup) and now < (self.steps_end(running) or math.inf):
                return None
        self.grace_end = self.cancelled_at = None
        self._cleanup_end = 0
        self.cleanup.clear()
        return stop

    def steps_end(self, running: Iterable[WorkflowCall]) -> int | None:
        """When a stop no longer waits for the running steps. A mere failure of another branch waits for threads."""
        end = self._ordinary_end(running)
        return max(end, self._cleanup_end) if self.cleanup and end is not None else end

    def _ordinary_end(self, running: Iterable[WorkflowCall]) -> int | None:
        timeouts = [call.request.step.timeout or 0 for call in running if call.request.step.threaded]
        if not timeouts:
            return self.grace_end
        if self.cancelled_at is None:
            return self._time_limit
        return max(self.cancelled_at + THREAD_GRACE_MS, after(self.cancelled_at, max(timeouts)))

    def must_outlast(self, call: WorkflowCall, ready: Iterable[WorkflowCall]) -> bool:
        """Whether a step that the code has given up must end before the run does, or before its compensations begin."""
        replay, stopped = self._replay, not self._journal.entries.keys().isdisjoint(("cancel", "timeout", "unwind"))
        if self.exclusive or (stopped and call.request.step.threaded):  # that thread has had its time
            return self.exclusive
        return bool(replay.compensations) or (replay.returned and any(one.kind == "compensation" for one in ready))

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
