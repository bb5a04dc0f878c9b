"""What no plan may do, whoever made it: the operator board asserts it of every plan before it begins.

Invariant (of a plan that passes): never two replicas of a shard on one node; at every step, in both halves of a joint
change, the voters that serve are a majority, if they are one now; at its end it is where it said that it would be. A
voter serves if its node is up and it answers the shard's leader: it may have been stopped alone, or be cut off.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from kvstore.placement.model.operators import Plan, Step, StepKind
from kvstore.placement.model.view import ShardView, View


def has_quorum(view: View, shard: ShardView, voters: Collection[str] | None = None) -> bool:
    """Whether a majority serves: of its voters, or of those that it would have."""
    voters = shard.voters if voters is None else voters
    return _is_majority([node for node in voters if view.serves(shard, node)], voters)


def _is_majority(some: Collection[str], voters: Collection[str]) -> bool:
    return len(some) >= len(voters) // 2 + 1


def relies_on(view: View, node: str, removed: Collection[str]) -> ShardView | None:
    """A shard that has a majority of its voters, and would have none without this node. `removed`: nodes that are gone
    for good, some of them since the view was made."""
    for shard in view.shards.values():
        up = [one for one in shard.voters if view.serves(shard, one) and one not in removed]
        if node in up and len(up) == shard.quorum:
            return shard
    return None


def danger(view: View, shard: ShardView, plan: Plan) -> str | None:
    """What is wrong with the plan; None = nothing."""
    serving = {node for node in shard.voters if view.serves(shard, node)}
    if not _is_majority(serving, shard.voters):
        return "the shard has no quorum"
    sketch = _Sketch(set(shard.voters), set(shard.learners), serving, shard.leader)
    for step in plan.steps:
        objection = sketch.do(view, step)
        if objection is not None:
            return objection
    if sketch.voters | sketch.learners != set(plan.placement.nodes):
        return "the steps do not lead to the placement"
    return None


def costs_quorum(view: View, shard: ShardView, step: Step) -> bool:
    """Whether doing this step now would: since its plan was made, nodes may have died. Only a removal can; a newcomer
    that is up never makes a majority smaller."""
    if step.kind != StepKind.REMOVE or not has_quorum(view, shard):
        return False
    return not has_quorum(view, shard, [node for node in shard.voters if node != step.node])


@dataclass(slots=True)
class _Sketch:
    """A shard on paper, after some steps."""

    voters: set[str]
    learners: set[str]
    serving: set[str]  # of the voters
    leader: str | None

    def do(self, view: View, step: Step) -> str | None:
        """Do the step, or say what is wrong with it."""
        node = step.node
        if step.kind == StepKind.ADD_LEARNER:
            if node in self.voters | self.learners:
                return f"the plan would put a second replica on {view.name(node)}"
            self.learners.add(node)
        elif step.kind in (StepKind.PROMOTE, StepKind.SWAP):
            if node not in self.learners:
                return f"{view.name(node)} has no learner to promote"
            if step.kind == StepKind.SWAP and step.other == self.leader:
                return "the plan would remove the leader"
            self.learners.remove(node)
            self.voters.add(node)
            if view.is_up(node):  # it gets its vote once it has caught up
                self.serving.add(node)
            self.voters.discard(step.other)
        elif step.kind == StepKind.REMOVE:
            if node == self.leader:
                return "the plan would remove the leader"
            self.voters.discard(node)
            self.learners.discard(node)
        elif step.kind == StepKind.TRANSFER:
            if node not in self.voters & self.serving:
                return f"{view.name(node)} cannot lead"
            self.leader = node
        elif step.kind == StepKind.MERGE:
            target = view.shards.get(step.target)
            if target is None or set(target.voters) != self.voters or target.learners or self.learners:
                return "the two shards would not have their replicas on the same nodes"
            self.voters.clear()
            return None
        if not _is_majority(self.voters & self.serving, self.voters):
            return f"no quorum after: {step.kind} {view.name(node)}"
        return None
