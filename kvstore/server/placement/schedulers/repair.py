"""Keeps every shard, including the meta group, at its target replica count with no replica on a lost node.

Invariant: a down node keeps its replicas. So does a lost node while no other can take over, unless it was removed or
           dropping its replica lets the shard tolerate more failures. Neither gives one host the majority.
Invariant: a lost replica on a live node is replaced too. If there is no other node, it is rebuilt in place, but only if
           it has stopped: one that is merely partitioned from its leader may still vote for another.
Invariant: repair terminates, because each plan reduces the number of missing, surplus or unfinished replicas.
"""

from collections.abc import Iterator

from kvstore.server.placement.model.filters import can_send, repair_target
from kvstore.server.placement.model.moves import add, promote, remove, replace, swap
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import Kind, Plan
from kvstore.server.placement.model.safety import danger, has_quorum
from kvstore.server.placement.model.view import View

LEARNER_SECONDS_MAX = 30.0  # grace period for a manual addition before an unneeded learner is removed
SNAPSHOT_ALLOWANCE = 4  # the grace period grows by this multiple of the time that the data takes at full bandwidth


def repair(view: View) -> Iterator[Plan]:
    """Repair the shards with the fewest serving voters first."""
    lost = {node for node in view.nodes if view.is_lost(node)}
    unhealthy = [view.shards[shard] for shard in view.unhealthy if shard not in view.running]
    waiting = [shard for shard in unhealthy if _needs_repair(view, shard, lost)]
    for shard in sorted(waiting, key=lambda one: (sum(view.serves(one, node) for node in one.voters), one.id)):
        if not view.has_room():
            return
        if view.rests(shard.id) or shard.joint or shard.leader is None or not has_quorum(view, shard):
            continue
        plan = _repair_one(view, shard)
        if plan is not None and danger(view, shard, plan) is None:
            yield plan


def _needs_repair(view: View, shard: ShardView, lost: set[str]) -> bool:
    """A cheap prefilter: thousands of unhealthy shards may just be waiting for a down node to return."""
    return (
        len(shard.voters) != view.wanted(shard)
        or bool(shard.learners)
        or not lost.isdisjoint(shard.voters)
        or any([view.has_lost(shard, node) for node in shard.silent])
    )


def _repair_one(view: View, shard: ShardView) -> Plan | None:
    wanted = view.wanted(shard)
    lost = [node for node in shard.voters if view.has_lost(shard, node)]
    if shard.learners:
        return _resolve_learner(view, shard, missing=wanted - (len(shard.voters) - len(lost)))
    if len(shard.voters) > wanted:
        return _shrink(view, shard, wanted)
    if not lost and len(shard.voters) == wanted:
        return None
    if lost:
        for away in lost if can_send(view, shard) else ():
            if (target := repair_target(view, shard, away=away)) is not None:
                return replace(view, shard, away=away, to=target.id, kind=Kind.REPAIR, reason=_loss_reason(view, away))
        others = [one for one in view.nodes if one not in shard.nodes and not view.is_removed(one)]
        if view.is_removed(lost[0]) and not others:
            why = f"{view.name(lost[0])} was removed from the cluster, and no other node is left"
            return remove(view, shard, node=lost[0], kind=Kind.REPAIR, reason=why)
        if shard.id in view.stopped.get(lost[0], ()) and view.in_service(lost[0]) and not others:
            why = f"{_loss_reason(view, lost[0])}; rebuilding it in place because no other node is left"
            return remove(view, shard, node=lost[0], kind=Kind.REPAIR, reason=why)
        return _drop_lost_voter(view, shard, lost)
    target = repair_target(view, shard, away=None) if can_send(view, shard) else None
    if target is None:
        return None
    return add(view, shard, to=target.id, kind=Kind.REPAIR, reason=f"{len(shard.voters)} of {wanted} replicas")


def _loss_reason(view: View, node: str) -> str:
    if view.is_removed(node):
        return f"{view.name(node)} was removed from the cluster"
    if view.is_lost(node):
        return f"{view.name(node)} has been down for too long"
    return f"the replica on {view.name(node)} has not answered the shard's leader for too long"


def _drop_lost_voter(view: View, shard: ShardView, lost: list[str]) -> Plan | None:
    """Drop an irreplaceable voter if that lowers the quorum. For example, four voters with one lost tolerate no
    further failure, whereas three tolerate one."""
    voters = len(shard.voters)
    if (voters - len(lost)) // 2 >= voters // 2:
        return None
    most = max(view.by_host(node for node in shard.voters if node != lost[0]).values())
    if most > max(1, (voters - 2) // 2) and view.concentrates(shard, away=lost[0]):
        return None  # the rest would depend on one host
    why = (
        f"{view.name(lost[0])} has been down for too long and no other node can take over; removing it lets the shard "
        "tolerate more failures"
    )
    return remove(view, shard, node=lost[0], kind=Kind.REPAIR, reason=why)


def _resolve_learner(view: View, shard: ShardView, *, missing: int) -> Plan | None:
    """Handle a learner that has no running plan. Promote it if needed, preferably in place of a lost or draining
    voter. An unneeded one comes from an interrupted or a manual addition, and is removed after a grace period."""
    for node in sorted(shard.learners):
        going = sorted(shard.voters, key=lambda one: (not view.has_lost(shard, one), one))
        going = [one for one in going if view.has_lost(shard, one) or view.is_draining(one)]
        apart = [one for one in going if not view.concentrates(shard, away=one, to=node)]
        eligible = view.in_service(node) and not view.avoids(shard.id, node)
        if apart and eligible and (plan := _take_over(view, shard, node, apart[0])) is not None:
            return plan
        if going and not apart:
            missing = min(missing, view.wanted(shard) - len(shard.voters))  # it cannot stand in for a lost voter
        grace = LEARNER_SECONDS_MAX + SNAPSHOT_ALLOWANCE * (
            shard.data_bytes // view.thresholds.snapshot_bytes_per_second
        )
        unknown = node not in view.nodes  # a node that has just joined is not registered at once
        if (eligible or unknown) and missing <= 0 and view.learning_seconds(shard.id) < grace:
            return None
        if not eligible or missing <= 0:
            why = (
                "an interrupted addition left an unneeded learner"
                if eligible
                else "the learner's node is out of service or could not be reached"
            )
            return remove(view, shard, node=node, kind=Kind.REPAIR, reason=why)
    return promote(
        view, shard, node=min(shard.learners), kind=Kind.REPAIR, reason="the shard needs this learner as a voter"
    )


def _take_over(view: View, shard: ShardView, node: str, away: str) -> Plan | None:
    why = f"{view.name(away)} is being drained" if view.is_draining(away) else _loss_reason(view, away)
    reason = f"{why}, and {view.name(node)} already has a learner to replace it"
    return swap(view, shard, node=node, away=away, kind=Kind.REPAIR, reason=reason)


def _shrink(view: View, shard: ShardView, wanted: int) -> Plan | None:
    """Remove one voter. In order of preference: removed, not needed to survive the loss of a host, lost, out of
    service, crowding a zone, a follower, on the fullest node, most recently added."""
    shares = view.shares()

    def unwanted(node: str) -> tuple[object, ...]:
        rest = view.crowding(tuple(one for one in shard.voters if one != node))
        fullness = len(view.replicas.get(node, ())) / max(shares.get(node, 0.0), 1e-9)
        return (
            not view.is_removed(node),
            view.concentrates(shard, away=node),
            not view.has_lost(shard, node),
            view.in_service(node) and view.serves(shard, node),
            rest,
            node == shard.leader,
            -fullness,
            -shard.voters.index(node),
        )

    reason = f"{len(shard.voters)} replicas, but the target is {wanted}"
    for node in sorted(shard.voters, key=unwanted):
        plan = remove(view, shard, node=node, kind=Kind.REPAIR, reason=reason)
        if plan is not None and danger(view, shard, plan) is None:
            return plan
    return None
