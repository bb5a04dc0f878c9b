"""Checks that lost replicas have been rebuilt and removed ones deleted.

It reads node state directly, so checking does not affect the run.
"""

from jepsen.sim.cluster import SimCluster
from kvstore.base.ids import META_SHARD
from kvstore.server.meta.settings import meta_voters
from kvstore.server.placement.replica_gc import LEADERLESS_SECONDS
from kvstore.server.replica.replica import Replica
from kvstore.storage import records
from kvstore.storage.keys import LogKind, log_key

WHOLE_SECONDS_MAX = LEADERLESS_SECONDS + 100.0
"""Long enough for a replica that missed its removal to discover it, which another replica may be waiting for."""
FACTOR = 3
Floors = dict[int, tuple[int, int]]
"""By shard: the applied index when its current membership (`conf`) was first seen."""


def missing(cluster: SimCluster, floors: Floors, *, exact: bool = False, only: int | None = None) -> str | None:
    """Return why the cluster has not converged, or None. All nodes must serve, and each shard needs a leader and all
    its voters, healthy and caught up to `floors`. `exact` also rejects learners and surplus voters.
    `only` asks about one shard."""
    away = [name for name in cluster.names if not cluster.machines[name].serves]
    if away and only is None:  # it may hold a shard that is not visible elsewhere
        return f"{away[0]} is not serving"
    replicas = [(name, one) for name, one in cluster.replicas() if only in (None, one.group)]
    running = {end for name in cluster.serving if (end := cluster.end_of(name)) is not None}
    members = len(cluster.names)
    for shard in sorted({replica.group for _, replica in replicas}):
        leader = _leader(replicas, shard)
        if leader is None:
            if exact or any(replica.group == shard and replica.state is not None for _, replica in replicas):
                return f"shard {shard} has no leader"
            continue
        wanted = meta_voters(members) if shard == META_SHARD else min(FACTOR, members)
        if (why := _missing_of(leader, running, wanted, floors, exact)) is not None:
            return f"shard {shard}: {why}"
    for name, replica in replicas:
        if _is_left_behind(replicas, replica):
            continue
        if not _durably_known(cluster, name, replica, floors.get(replica.group, (0, 0))[1]):
            return f"{name} has not persisted the recovery of shard {replica.group}"
        if replica.healing.damaged or replica.failed:
            return f"{name} has a damaged replica of shard {replica.group}: {replica.failed}"
    return None


def _durably_known(cluster: SimCluster, name: str, replica: Replica, index: int) -> bool:
    """Whether the commit index would survive a crash. Until leaving a joint configuration is durable, removed voters
    still count towards its quorum."""
    image = replica.environment.state_store.shards().get(replica.group)
    if index <= (0 if image is None else image.applied_index):
        return True
    key = log_key(replica.group, LogKind.HARD_STATE)
    raw = cluster.machines[name].disk.durable_log(key)
    return raw is not None and records.is_sound(key, raw) and records.decode_hard_state(key, raw).commit >= index


def _missing_of(leader: Replica, running: set[str], wanted: int, floors: Floors, exact: bool) -> str | None:
    state = leader.state
    assert state is not None
    if leader.raw.conf_state.voters_outgoing:
        return "its replicas are being changed"
    if floors.get(leader.group, (0, 0))[0] != state.descriptor.conf:
        floors[leader.group] = state.descriptor.conf, state.applied_index
    floor = floors[leader.group][1]
    progress = leader.raw.status().progress
    voters = [one for one in state.descriptor.replicas if one.replica_id in leader.raw.conf_state.voters]
    if any(one.node not in running for one in voters):
        return "a voter is on a stopped node"
    if any(one.replica_id not in progress or progress[one.replica_id].match < floor for one in voters):
        return "a voter has not caught up"
    if len(voters) < min(wanted, len(running)):
        return f"{len(voters)} voters of {wanted}"
    if exact and len(state.descriptor.replicas) != wanted:
        return f"{len(state.descriptor.replicas)} replicas, expected {wanted}"
    return None


def _leader(replicas: list[tuple[str, Replica]], shard: int) -> Replica | None:
    led = [one for _, one in replicas if one.group == shard and one.is_leader and one.state is not None]
    return max(led, key=lambda one: one.raw.term, default=None)


def _is_left_behind(replicas: list[tuple[str, Replica]], replica: Replica) -> bool:
    """Whether the replica has been removed but has not learned of it. Nothing depends on such a replica."""
    leader = _leader(replicas, replica.group)
    state = None if leader is None else leader.state
    return state is not None and all(one.replica_id != replica.replica_id for one in state.descriptor.replicas)


def too_much(cluster: SimCluster, *, only: int | None = None) -> str | None:
    """Describe a removed replica that still exists, or return None."""
    replicas = [(name, one) for name, one in cluster.replicas() if only in (None, one.group)]
    for name, replica in replicas:
        if _is_left_behind(replicas, replica):
            return f"removed replica {replica.replica_id} of shard {replica.group} still exists on {name}"
    return None
