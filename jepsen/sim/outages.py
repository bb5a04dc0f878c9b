"""Names what keeps a shard from recovering after a rollback, so that the checks excuse that shard and no other.

Invariant: an excuse comes from the replicas' present states, never from the faults that led there or from the verdict.

It reads the nodes' logs and routes directly, so checking does not affect the run.
"""

from collections.abc import Collection, Iterator

from jepsen.sim.cluster import SimCluster
from kvstore.base.ids import META_SHARD
from kvstore.base.key_ranges import overlap
from kvstore.base.limits import GIB
from kvstore.base.shards import ShardDescriptor
from kvstore.server.replica.condition import RUNNING, Condition
from kvstore.server.replica.replica import Replica


def without_majority(cluster: SimCluster) -> dict[int, str]:
    """The shards in which no replica can be elected, each with what its best candidate lacks."""
    found = {}
    for shard in sorted({one.group for _, one in cluster.replicas()}):
        held = [one for _, one in cluster.replicas() if one.group == shard]
        lacks = {one: _lacking_votes(cluster, one) for one in held}
        if not any(_stands(one, lacks[one]) and one.raw.has_quorum_without(lacks[one]) for one in held):
            best = lacks[max(held, key=_log_end)]
            found[shard] = ", ".join(f"voter {voter} {why}" for voter, why in best.items()) or "no voter has its state"
    return found


def without_repair(cluster: SimCluster, leaderless: Collection[int]) -> dict[int, str]:
    """The shards that have a leader, and a replica that it cannot repair, each with the reason."""
    leaders = {one.group: one.leads for _, one in cluster.replicas() if one.leads is not None}
    found: dict[int, str] = {}
    for _ in leaders:  # one such replica can hold up another
        for shard, descriptor in leaders.items():
            if shard not in found and (why := next(_obstacles(cluster, descriptor, leaderless, found), None)):
                found[shard] = why
    return found


def without_membership(cluster: SimCluster, leaderless: Collection[int]) -> dict[str, str]:
    """The nodes that cannot start, each with the reason."""
    found = {}
    leader = cluster.leader(META_SHARD)
    node = None if leader is None else cluster.machines[leader].node
    members = None if node is None else {one.record.node for one in node.admin.led_records().members}
    for name in sorted({*cluster.names} - {*cluster.serving}):
        own = cluster.machines[name].membership
        if META_SHARD in leaderless:
            found[name] = "it waits for the meta group"
        elif members is not None and (own is None or own.node not in members):
            found[name] = "its directory is no member's"
        elif own is not None and own.diverged and leaderless:
            found[name] = "it has diverged, and a shard may need it"
    return found


def abandoned_route(cluster: SimCluster) -> str | None:
    """Describe a route that outranks a shard's leader, although no replica has reached its version and term.

    A node that keeps running through a rollback gossips such routes, and no later one replaces them.
    """
    states = [(one.state.descriptor, one) for _, one in cluster.replicas() if one.state is not None]
    for name in cluster.serving:
        node = cluster.machines[name].node
        assert node is not None
        router = node.admin._router
        for known in router.descriptors():
            route = router.route_of(known.id)
            assert route is not None
            rank = known.version, route.term
            if any(own.id == known.id and (own.version, one.raw.term) >= rank for own, one in states):
                continue
            for own, one in states:
                is_outranked = known.version > own.version or known.id == own.id
                if one.is_leader and is_outranked and overlap(own.start, own.end, known.start, known.end):
                    return f"{name} has a route from an abandoned history in place of shard {own.id}"
    return None


def unapplied(cluster: SimCluster, leaderless: Collection[int]) -> bytes:
    """The data of the entries that these shards' replicas store, but cannot apply without a leader."""
    entries = []
    for _, replica in cluster.replicas():
        log = replica.raw._core.log
        if replica.group in leaderless and (low := max(log.applied + 1, log.first_index)) <= log.last_index:
            entries += log.slice(low=low, high=log.last_index + 1, bytes_max=GIB)
    return b"".join(entry.data for entry in entries)


def _voters(replica: Replica) -> set[int]:
    return {*replica.raw.conf_state.voters, *replica.raw.conf_state.voters_outgoing}


def _stands(replica: Replica, lacking: dict[int, str]) -> bool:
    return replica.replica_id in _voters(replica) - lacking.keys() and replica.condition in RUNNING


def _log_end(replica: Replica) -> tuple[int, int]:
    log = replica.raw._core.log
    return log.term(log.last_index), log.last_index


def _lacking_votes(cluster: SimCluster, candidate: Replica) -> dict[int, str]:
    """By replica id, why a voter of the candidate's own configuration cannot support it."""
    if candidate.state is None:
        return {}
    nodes = {one.replica_id: one.node for one in candidate.state.descriptor.replicas}
    held = {
        (cluster.end_of(name), one.replica_id): one for name, one in cluster.replicas() if one.group == candidate.group
    }
    lacking = {}
    for voter in sorted(_voters(candidate)):
        if (one := held.get((nodes.get(voter), voter))) is None:
            lacking[voter] = "is on no serving node"
        elif one.raw.barred:
            lacking[voter] = "is suspended"
        elif one.condition in (Condition.CORRUPT, Condition.STOPPED):
            lacking[voter] = f"is {one.condition}"
        elif one.raw.diverged != candidate.raw.diverged:
            lacking[voter] = "has another history"
        elif _log_end(one) > _log_end(candidate):
            lacking[voter] = "has a later log"
    return lacking


def _obstacles(
    cluster: SimCluster, shard: ShardDescriptor, leaderless: Collection[int], unrepaired: Collection[int]
) -> Iterator[str]:
    """`shard` is the leader's descriptor."""
    members = {one.node: one.replica_id for one in shard.replicas}
    diverged = {name for name, one in cluster.replicas() if one.condition is Condition.DIVERGED}
    for name, replica in cluster.replicas():
        own = None if replica.state is None else replica.state.descriptor
        member = members.get(cluster.end_of(name) or "")
        if replica.group != shard.id:
            is_stuck = replica.group in leaderless or replica.group in unrepaired
            if member and is_stuck and own is not None and overlap(own.start, own.end, shard.start, shard.end):
                yield f"shard {own.id} occupies its range on {name}"
        elif member != replica.replica_id and own is not None and own.conf >= shard.conf:
            yield f"{name} has a replica that only an abandoned history added"
        elif replica.condition is Condition.DIVERGED and (leaderless or len(diverged) > 1):
            yield f"{name} has diverged, and other shards may need it"
        elif META_SHARD in leaderless and (member != replica.replica_id or replica.condition is not Condition.SOUND):
            yield f"its replica on {name} waits for the meta group"
    if META_SHARD in leaderless and members.keys() - set(map(cluster.end_of, cluster.serving)):
        yield "a replica on an absent node waits for the meta group"
