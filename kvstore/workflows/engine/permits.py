"""One execution's permits for steps that have limits, and the steps that it was refused.

Invariant: a refusal leaves nothing in the journal. It holds until its time has come or the run is woken, and the next
           execution simply asks again.
"""

import functools
from collections.abc import Callable, Iterable
from typing import NamedTuple

from kvstore.runs.gates import step_label
from kvstore.workflows.context import digest
from kvstore.workflows.engine.journal import Journal
from kvstore.workflows.engine.replay import WorkflowCall
from kvstore.workflows.engine.step_limits import StepLimits

Permit = Callable[[], None]  # calling it gives the permit back


class _Refusal(NamedTuple):
    until: int
    wake: int  # the version of the run's wake key before the request


class Permits:
    """Without `limits`, every step may start."""

    def __init__(self, limits: StepLimits | None, journal: Journal) -> None:
        self._limits = limits
        self._journal = journal
        self._refusals: dict[str, _Refusal] = {}  # by step
        self._requests = 0

    async def take(self, call: WorkflowCall, ready: Iterable[WorkflowCall]) -> Permit | None:
        """None if the step must wait. The run stands in line for the oldest of its `ready` calls of that step."""
        journal, limits, limit = self._journal, self._limits, call.request.step.limit
        if limits is None or limit is None:
            return lambda: None
        self._requests += 1
        since = min(self._since(one) for one in ready if one.name == call.name)
        attempt, wake = digest(journal.run, journal.run.claims, self._requests), journal.wake
        permit = functools.partial(limits.give_back, call.name, limit, attempt)
        try:
            until = await journal.persist(functools.partial(limits.take, call.name, limit, journal.run, since, attempt))
        except BaseException:
            permit()
            raise
        if until is None:
            return permit
        self._refusals[call.name] = _Refusal(until, wake)
        return None

    def withdraw(self, call: WorkflowCall, others: Iterable[WorkflowCall]) -> None:
        """The code has given up a call that had not started. `others` are the calls that still wait to start."""
        if self._limits is None or (limit := call.request.step.limit) is None:
            return
        since = self._since(call)
        if not any(other.name == call.name and self._since(other) <= since for other in others):
            self._refusals.pop(call.name, None)
            self._limits.leave(call.name, limit, self._journal.run, since)

    def _since(self, call: WorkflowCall) -> int:
        """When the call was made, or its backoff ended. By the run's age, a loop would shut out every newer run."""
        entry = self._journal.entries.get(call.position)
        return (entry and entry.due_at) or call.time

    def expire(self) -> None:
        if not self._refusals:
            return
        now, wake = self._journal.now(), self._journal.wake
        self._refusals = {name: one for name, one in self._refusals.items() if one.until > now and one.wake == wake}

    def holds_back(self, call: WorkflowCall) -> bool:
        return call.name in self._refusals

    def next_time(self, calls: Iterable[WorkflowCall]) -> int | None:
        return min((self._refusals[call.name].until for call in calls if self.holds_back(call)), default=None)

    def describe(self, calls: Iterable[WorkflowCall]) -> list[str]:
        return list(dict.fromkeys(step_label(call.name) for call in calls if self.holds_back(call)))
