"""The operators that run, and those that have ended: begun, observed, timed out, cancelled.

Pure: time comes in with the view (`View.now`), and what is to be done next goes out as values (`due`).

Invariant: every running operator is counted in the view (`View.running`), and nothing else is.
Invariant: no plan begins that `safety.danger` objects to.
Called by: driver.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvstore.placement.model.operators import STEP_SECONDS_MAX, Kind, Operator, Plan, State, StepKind
from kvstore.placement.model.safety import costs_quorum, danger
from kvstore.placement.model.view import View
from kvstore.placement.schedulers import schedulers_of

HISTORY_MAX = 500
ROUND_PLANS_MAX = 200  # begun in one round: bounds how long a round holds the loop
FAILURES_MAX = 8  # doublings of a shard's rest after operators that failed
UNANSWERED_SECONDS_MAX = 60.0
"""A newcomer that the shard's leader can't reach for so long is given up, and another node is tried. One that is being
sent a snapshot is not silent, however long that takes."""
GIVES_VOTE = (StepKind.PROMOTE, StepKind.SWAP)
NEEDS_TARGET = (StepKind.ADD_LEARNER, StepKind.PROMOTE, StepKind.SWAP, StepKind.TRANSFER)

RESTING = (Kind.LOAD, Kind.SPLIT_LOAD)
"""What was done about a load shows in the smoothed loads only after a while."""


class OperatorController:
    """See the module."""

    def __init__(self, view: View, *, first_id: int = 1) -> None:
        self.view = view
        self.running: dict[int, Operator] = {}  # by id
        self.on_change: Callable[[Operator], None] = lambda operator: None  # it has begun, or ended
        self.ended: deque[Operator] = deque(maxlen=HISTORY_MAX)  # newest last
        self._next_id = first_id
        self._failures: dict[int, int] = {}  # shard -> operators that failed in a row

    def decide(self) -> list[Operator]:
        """Ask the schedulers, the more important ones first, and begin what they want."""
        begun: list[Operator] = []
        for scheduler in schedulers_of(self.view):
            for plan in scheduler(self.view):
                begun.append(self.begin(plan))
                if len(begun) == ROUND_PLANS_MAX:
                    return begun
        self.view.end_scatters()
        return begun

    def begin(self, plan: Plan) -> Operator:
        view = self.view
        objection = danger(view, view.shards[plan.shard], plan)
        assert objection is None, f"shard {plan.shard}, {plan.kind}: {objection}"
        view.begin(plan)
        nodes = frozenset(view.shards[plan.shard].nodes)
        operator = Operator(self._next_id, plan, view.now, nodes=nodes, step_began=view.now)
        operator.history.append((view.now, f"started: {plan.reason}"))
        self._next_id += 1
        self.running[operator.id] = operator
        self.on_change(operator)
        return operator

    def observe(self) -> list[Operator]:
        """Compare all that run with the view; those returned are due: their next step is to be carried out."""
        due = []
        for operator in list(self.running.values()):
            shard = self.view.shards[operator.plan.shard]
            moved = operator.observe(shard, self.view.now)
            if operator.state == State.DONE:
                self._close(operator)
                continue
            failure = self._failure(operator)
            if failure is not None:
                self._end(operator, State.FAILED, failure)
            elif moved:
                due.append(operator)
        return due

    def on_over(self, shard: int, target: int) -> None:
        """The shard has been taken in by `target`: the operator whose step that was is done, and any other has lost its
        object."""
        operator = next((one for one in self.running.values() if one.plan.shard == shard), None)
        if operator is not None:
            wanted = operator.step is not None and operator.step.kind == StepKind.MERGE
            why = "" if wanted else f"the shard was merged into shard {target}"
            self._end(operator, State.DONE if wanted else State.CANCELLED, why)
        self._failures.pop(shard, None)

    def refused(self, operator: Operator, message: str, *, final: bool) -> None:
        """The attempt at its step was refused; not `final`: it is tried again until the step's time is up."""
        if operator.state != State.RUNNING:
            return
        if final:
            self._end(operator, State.FAILED, message)
        elif operator.error != message:
            operator.error = message
            operator.history.append((self.view.now, f"refused: {message}"))

    def cancel(self, operator_id: int) -> Operator | None:
        """None: no such operator runs. What it has begun is taken back by repair."""
        operator = self.running.get(operator_id)
        if operator is not None:
            self._end(operator, State.CANCELLED, "cancelled on request")
        return operator

    def _failure(self, operator: Operator) -> str | None:
        """Why it cannot go on."""
        step, shard = operator.step, operator.plan.shard
        assert step is not None
        if step.kind in NEEDS_TARGET and not self.view.in_service(step.node):
            return f"{self.view.name(step.node)} is no longer in service"
        if costs_quorum(self.view, self.view.shards[shard], step):
            return "the shard would lose its quorum, because other replicas are now down"
        if operator.is_overtaken(self.view.shards[shard]):
            return "the replicas have changed since this operator was planned"
        if step.kind in GIVES_VOTE and self.view.silent_seconds(shard, step.node) > UNANSWERED_SECONDS_MAX:
            self.view.avoid(shard, step.node)
            return f"{self.view.name(step.node)} does not answer the shard's leader"
        if self.view.now - operator.step_began > STEP_SECONDS_MAX[step.kind]:
            if step.kind in GIVES_VOTE:
                self.view.avoid(shard, step.node)
            last = f"; last error: {operator.error}" if operator.error else ""
            return f"{step.kind} timed out after {STEP_SECONDS_MAX[step.kind]:.0f} s{last}"
        return None

    def _end(self, operator: Operator, state: State, error: str) -> None:
        operator.end(state, self.view.now, error)
        self._close(operator)

    def _close(self, operator: Operator) -> None:
        """Take it off the running ones. A shard whose operators fail again and again rests longer and longer. What
        balance had begun is at once open to repair, which takes it back."""
        del self.running[operator.id]
        self.ended.append(operator)
        self.on_change(operator)
        shard = operator.plan.shard
        rest = self.view.thresholds.rest_seconds
        if operator.state == State.FAILED:
            failures = self._failures.get(shard, 0) + 1
            self._failures[shard] = failures
            rest *= 2.0 ** (min(failures, FAILURES_MAX) - FAILURES_MAX // 2)
        else:
            self._failures.pop(shard, None)
        rests = operator.state != State.DONE or operator.plan.kind in RESTING
        self.view.end(shard, rest_seconds=rest if rests else 0.0)
