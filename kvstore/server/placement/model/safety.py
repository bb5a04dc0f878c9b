"""Safety rules that the operator controller asserts for every plan before starting it.

A voter is serving if its node is up and it responds to the shard's leader. A replica on a live node may still be
stopped or partitioned. A witness responds, so plans may count on its vote, but no node may leave on its account.

Invariant: a plan that passes never puts two replicas on one node, keeps a serving majority at every step (in both
           halves of a joint change), and ends at its declared placement.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from kvstore.base.shards import keyspace_range
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Plan, Step, StepKind
from kvstore.server.placement.model.view import View


def has_quorum(view: View, shard: ShardView, voters: Collection[str] | None = None) -> bool:
    """Whether a majority of `voters` (by default the current ones) responds."""
    voters = shard.voters if voters is None else voters
    return _is_majority([node for node in voters if view.responds(shard, node)], voters)


def _is_majority(some: Collection[str], voters: Collection[str]) -> bool:
    return len(some) >= len(voters) // 2 + 1


def relies_on(view: View, node: str, removed: Collection[str], absent: Collection[str] = ()) -> ShardView | None:
    """Return a shard that would lose its majority without this node, if any. `removed`: permanently removed nodes,
    and `absent`: those that have just failed. The view may not reflect either yet."""
    for shard in view.shards.values():
        up = [one for one in shard.voters if view.serves(shard, one) and one not in removed]
        staying = [one for one in up if one != node and (one not in absent or node in absent)]
        if node in up and len(staying) < shard.quorum <= len(up):
            return shard
    return None


@dataclass(frozen=True, slots=True)
class Reachability:
    """What is known of the nodes at this moment, which the view may not reflect yet. All are node ids."""

    absent: Collection[str] = ()  # down, stopping, not answering, or with a stalled disk
    unusable: Mapping[str, Collection[int]] = field(default_factory=dict)  # shards whose replica there cannot commit
    unheard: Mapping[str, Collection[str]] = field(default_factory=dict)  # the peers that each node does not hear

    def are_linked(self, one: str, other: str) -> bool:
        return one not in self.unheard.get(other, ()) and other not in self.unheard.get(one, ())


def needs_any(view: View, nodes: Collection[str], reachability: Reachability) -> list[int]:
    """Return the shards that have a voter on these nodes, and without them no voter that reaches a serving majority."""

    def survives(shard: ShardView) -> bool:
        staying = [node for node in shard.voters if node not in nodes and node not in reachability.absent]
        able = [
            node for node in staying if view.serves(shard, node) and shard.id not in reachability.unusable.get(node, ())
        ]
        return any(sum(reachability.are_linked(leader, node) for node in able) >= shard.quorum for leader in able)

    held = (shard for shard in view.shards.values() if any(node in nodes for node in shard.voters))
    return sorted(shard.id for shard in held if not survives(shard))


def unreported_keyspace(view: View, keyspaces: Iterable[int]) -> int | None:
    """Return a keyspace with a range that no shard in the view covers. Its replicas may be on any node."""
    for keyspace in keyspaces:
        key, end = keyspace_range(keyspace)
        while key < end:
            shard = view.ranges.holder(key)
            if shard is None:
                return keyspace
            key = shard.end
    return None


def is_restored(view: View, removed: Collection[str]) -> bool:
    """Whether every shard has its target number of voters, none on a removed node, and a serving majority."""
    return all(
        len(shard.voters) >= view.wanted(shard)
        and not any(node in removed for node in shard.voters)
        and has_quorum(view, shard)
        for shard in view.shards.values()
    )


def danger(view: View, shard: ShardView, plan: Plan) -> str | None:
    """Return why the plan is unsafe, or None."""
    serving = {node for node in shard.voters if view.responds(shard, node)}
    if not _is_majority(serving, shard.voters):
        return "the shard has no quorum"
    simulated = _SimulatedShard(set(shard.voters), set(shard.learners), serving, shard.leader)
    for step in plan.steps:
        objection = simulated.do(view, step)
        if objection is not None:
            return objection
    if simulated.voters | simulated.learners != set(plan.placement.nodes):
        return "the steps do not lead to the placement"
    return None


def costs_quorum(view: View, shard: ShardView, step: Step) -> bool:
    """Whether the step would now break the quorum, given failures since planning. Only a removal can."""
    if step.kind != StepKind.REMOVE or not has_quorum(view, shard):
        return False
    return not has_quorum(view, shard, [node for node in shard.voters if node != step.node])


@dataclass(slots=True)
class _SimulatedShard:
    """A shard's simulated membership partway through a plan."""

    voters: set[str]
    learners: set[str]
    serving: set[str]  # of the voters
    leader: str | None

    def do(self, view: View, step: Step) -> str | None:
        """Simulate the step. Returns why it is unsafe, or None."""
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
            if view.is_up(node):  # it is promoted only after catching up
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
