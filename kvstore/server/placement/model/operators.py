"""A plan is a sequence of steps for one shard; an operator is a plan being executed.

A step completes when the observed shard shows its effect, whoever caused it. A reply alone never completes it, because
replies can be lost and the driver can change.

Invariant: a plan's steps, in order, lead from the observed shard to `placement`.
Invariant: a finished operator never changes.

A driver retains hundreds of operators, so they are excluded from cyclic garbage collection (`gc=False`).
"""

from collections.abc import Callable
from enum import StrEnum

import msgspec

from kvstore.base.documents import Operator as OperatorRow
from kvstore.base.documents import OperatorStep
from kvstore.server.placement.model.observed import ShardView


class StepKind(StrEnum):
    ADD_LEARNER = "add learner"
    PROMOTE = "promote"  # the learner, once it has caught up
    SWAP = "swap"  # promote the learner and remove another voter, in one joint change
    REMOVE = "remove"
    TRANSFER = "transfer leader"
    SPLIT = "split"
    MERGE = "merge"  # into the left neighbour, after which the shard no longer exists


STEP_SECONDS_MAX = {
    StepKind.ADD_LEARNER: 60.0,
    StepKind.PROMOTE: 1_800.0,  # allows for a large, rate-limited snapshot queued behind others
    StepKind.SWAP: 1_800.0,
    StepKind.REMOVE: 60.0,
    StepKind.TRANSFER: 30.0,
    StepKind.SPLIT: 60.0,
    StepKind.MERGE: 60.0,
}


class Kind(StrEnum):
    """The scheduler that made the plan, in priority order."""

    REPAIR = "repair"
    DRAIN = "drain"
    SPREAD = "spread"
    SPLIT = "split"
    SPLIT_LOAD = "split by load"
    SCATTER = "scatter"
    MERGE = "merge"
    REPLICAS = "balance replicas"
    LEADERS = "balance leaders"
    LOAD = "balance load"
    REGROUP = "regroup"


class Step(msgspec.Struct, frozen=True, gc=False):
    """`node`: the node acted on (the learner, in a swap). `other`: the voter that a swap removes. `target`: the
    merge target."""

    kind: StepKind
    node: str = ""
    other: str = ""
    target: int = 0

    def is_done(self, shard: ShardView, plan: Plan) -> bool:
        kind = self.kind
        if kind == StepKind.ADD_LEARNER:
            return self.node in shard.nodes
        if kind == StepKind.PROMOTE:
            return self.node in shard.voters and not shard.joint
        if kind == StepKind.SWAP:
            return self.node in shard.voters and self.other not in shard.nodes and not shard.joint
        if kind == StepKind.REMOVE:
            return self.node not in shard.nodes and not shard.joint
        if kind == StepKind.TRANSFER:
            return shard.leader == self.node
        if kind == StepKind.MERGE:
            return False  # a merged shard disappears; see OperatorController.on_over
        assert kind == StepKind.SPLIT
        return shard.version > plan.version

    def nodes_after(self, nodes: frozenset[str]) -> frozenset[str]:
        """Return the shard's nodes after this step."""
        kind = self.kind
        if kind == StepKind.ADD_LEARNER:
            return nodes | {self.node}
        if kind == StepKind.SWAP:
            return nodes - {self.other}
        if kind == StepKind.REMOVE:
            return nodes - {self.node}
        return nodes


class Placement(msgspec.Struct, frozen=True, gc=False):
    """Where a shard's replicas and its leader are, by node id."""

    nodes: tuple[str, ...]
    leader: str | None


class Plan(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A scheduler's decision. `version` and `conf` are the shard epoch that it was based on."""

    kind: Kind
    shard: int
    version: int
    conf: int
    steps: tuple[Step, ...]
    placement: Placement  # the result of all steps
    sender: str | None  # the node that leads the shard and sends the snapshot
    reason: str

    @property
    def receivers(self) -> tuple[str, ...]:
        return tuple(step.node for step in self.steps if step.kind == StepKind.ADD_LEARNER)

    @property
    def target(self) -> int:
        """The merge target, or 0 if the plan is not a merge."""
        return self.steps[-1].target

    @property
    def only_transfers(self) -> bool:
        return all(step.kind == StepKind.TRANSFER for step in self.steps)


class State(StrEnum):
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"


class Operator(msgspec.Struct, gc=False):
    """A plan being executed. Times are seconds on the driver's clock."""

    id: int
    plan: Plan
    began: float
    nodes: frozenset[str] = frozenset()  # nodes expected to have a replica before the current step
    state: State = State.RUNNING
    done_steps: int = 0
    step_began: float = 0.0
    ended: float = 0.0
    error: str = ""  # the cause of failure, or the latest refusal of the current step
    history: list[tuple[float, str]] = []

    @property
    def step(self) -> Step | None:
        """The current step, or None once finished."""
        return self.plan.steps[self.done_steps] if self.state == State.RUNNING else None

    def observe(self, shard: ShardView, now: float) -> bool:
        """Advance past every step whose effect the shard shows. Returns whether there was one."""
        before = self.done_steps
        while self.state == State.RUNNING and self.plan.steps[self.done_steps].is_done(shard, self.plan):
            self.nodes = self.plan.steps[self.done_steps].nodes_after(self.nodes)
            self.history.append((now, f"{self.plan.steps[self.done_steps].kind} done"))
            self.done_steps += 1
            self.step_began, self.error = now, ""
            if self.done_steps == len(self.plan.steps):
                self.end(State.DONE, now)
        return self.done_steps > before

    def is_overtaken(self, shard: ShardView) -> bool:
        """Whether the replicas were changed outside this operator, which may make its plan unsafe."""
        step = self.step
        return step is not None and frozenset(shard.nodes) not in (self.nodes, step.nodes_after(self.nodes))

    def end(self, state: State, now: float, error: str = "") -> None:
        assert self.state == State.RUNNING, "the operator has already ended"
        assert state != State.RUNNING
        self.state, self.ended = state, now
        self.error = error or self.error
        self.history.append((now, f"{state}: {error}" if error else str(state)))

    def describe(self, now: float, name_of: Callable[[str], str]) -> OperatorRow:
        """Return the row for GET /v1/operators. `name_of` maps a node id to its name."""
        plan = self.plan
        end = now if self.state == State.RUNNING else self.ended
        steps: list[OperatorStep] = []
        for number, step in enumerate(plan.steps):
            node = name_of(step.node) if step.node else ""
            steps.append({"kind": step.kind.value, "node": node, "done": number < self.done_steps})
            if step.other:
                steps[-1]["other"] = name_of(step.other)
        return {
            "id": self.id,
            "kind": plan.kind.value,
            "shard": plan.shard,
            "reason": plan.reason,
            "state": self.state.value,
            "error": self.error,
            "seconds": round(end - self.began, 1),
            "age_seconds": round(now - self.began, 1),
            "steps": steps,
            "history": [{"seconds": round(at - self.began, 1), "event": event} for at, event in self.history],
        }
