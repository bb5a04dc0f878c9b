"""Starts, tracks, times out and cancels operators.

Pure: reads the time from `View.now` and returns the operators whose next step is due.

Invariant: `View.running` holds exactly the plans of the running operators.
Invariant: a plan starts only if it passes `safety.danger`.
Called by: driver.
"""

from collections import deque
from collections.abc import Callable

from kvstore.base.limits import SNAPSHOT_BYTES_PER_SECOND_MIN
from kvstore.server.placement.model.operators import STEP_SECONDS_MAX, Kind, Operator, Plan, State, StepKind
from kvstore.server.placement.model.safety import costs_quorum, danger
from kvstore.server.placement.model.view import URGENT, View
from kvstore.server.placement.schedulers import schedulers_of

HISTORY_MAX = 500
ROUND_PLANS_MAX = 200  # bounds how long one round blocks the event loop
FAILURES_MAX = 8  # cap on the exponent of a shard's backoff after failed operators
UNANSWERED_SECONDS_MAX = 60.0
"""After a new learner has been unreachable from the leader for this long, another node is tried. A learner that is
receiving a snapshot does not count as unreachable."""
GIVES_VOTE = (StepKind.PROMOTE, StepKind.SWAP)
NEEDS_TARGET = (StepKind.ADD_LEARNER, StepKind.PROMOTE, StepKind.SWAP, StepKind.TRANSFER)

NEEDS_COOLDOWN = (Kind.LOAD, Kind.SPLIT_LOAD)
"""These need a cooldown even after success, because the smoothed load reflects a change only gradually."""


class OperatorController:
    """Owns the running and recently finished operators."""

    def __init__(self, view: View, *, first_id: int = 1) -> None:
        self.view = view
        self.running: dict[int, Operator] = {}  # by id
        self.on_change: Callable[[Operator], None] = lambda operator: None  # called on start and on finish
        self.ended: deque[Operator] = deque(maxlen=HISTORY_MAX)  # newest last
        self._next_id = first_id
        self._failures: dict[int, int] = {}  # shard -> operators that failed in a row

    def decide(self) -> list[Operator]:
        """Run the schedulers in priority order and start their plans."""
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
        """Advance the running operators from the view. Returns those whose next step must be started."""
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
        """Handle the merge of `shard` into `target`: complete its operator if it was merging, else cancel it."""
        operator = next((one for one in self.running.values() if one.plan.shard == shard), None)
        if operator is not None:
            wanted = operator.step is not None and operator.step.kind == StepKind.MERGE
            why = "" if wanted else f"the shard was merged into shard {target}"
            self._end(operator, State.DONE if wanted else State.CANCELLED, why)
        self._failures.pop(shard, None)

    def on_deleted(self, shard: int) -> None:
        """Cancel the operators that involve a shard of a deleted keyspace."""
        for operator in [one for one in self.running.values() if shard in (one.plan.shard, one.plan.target)]:
            self._end(operator, State.CANCELLED, "the keyspace was deleted")
        self._failures.pop(shard, None)

    def refused(self, operator: Operator, message: str, *, final: bool) -> None:
        """Record a refused attempt. Unless it is `final`, the step is retried until it times out."""
        if operator.state != State.RUNNING:
            return
        if final:
            self._end(operator, State.FAILED, message)
        elif operator.error != message:
            operator.error = message
            operator.history.append((self.view.now, f"refused: {message}"))

    def cancel(self, operator_id: int) -> Operator | None:
        """Return None if no such operator is running. The repair scheduler cleans up partial work."""
        operator = self.running.get(operator_id)
        if operator is not None:
            self._end(operator, State.CANCELLED, "cancelled on request")
        return operator

    def _failure(self, operator: Operator) -> str | None:
        """Return why the operator cannot continue, or None."""
        step, shard = operator.step, operator.plan.shard
        assert step is not None
        if step.kind in NEEDS_TARGET and not self.view.in_service(step.node):
            return f"{self.view.name(step.node)} is no longer in service"
        balances = operator.plan.only_transfers and operator.plan.kind not in URGENT
        if balances and not self.view.may_lead(step.node):
            return f"{self.view.name(step.node)} is unhealthy or on probation"
        target = self.view.shards.get(operator.plan.target)
        if target is not None and target.end < self.view.shards[shard].start:
            return f"shard {target.id} has split and is no longer the left neighbour"
        if costs_quorum(self.view, self.view.shards[shard], step):
            return "the shard would lose its quorum, because other replicas are now down"
        if operator.is_overtaken(self.view.shards[shard]):
            return "the replicas have changed since this operator was planned"
        if step.kind in GIVES_VOTE and self.view.silent_seconds(shard, step.node) > UNANSWERED_SECONDS_MAX:
            self.view.avoid(shard, step.node)
            return f"{self.view.name(step.node)} does not answer the shard's leader"
        seconds_max = STEP_SECONDS_MAX[step.kind]
        if step.kind in GIVES_VOTE:
            seconds_max += self.view.shards[shard].data_bytes // SNAPSHOT_BYTES_PER_SECOND_MIN
        if self.view.now - operator.step_began > seconds_max:
            if step.kind in GIVES_VOTE:
                self.view.avoid(shard, step.node)
            last = f"; last error: {operator.error}" if operator.error else ""
            return f"{step.kind} timed out after {seconds_max:.0f} s{last}"
        return None

    def _end(self, operator: Operator, state: State, error: str) -> None:
        operator.end(state, self.view.now, error)
        self._close(operator)

    def _close(self, operator: Operator) -> None:
        """Retire the operator. Repeated failures back off exponentially, but a failed balancing operator never
        delays repair."""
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
        rests = operator.state != State.DONE or operator.plan.kind in NEEDS_COOLDOWN
        self.view.end(shard, rest_seconds=rest if rests else 0.0)
