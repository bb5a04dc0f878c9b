"""Holds the store's own verdict against what the replicas really do.

Invariant: who follows is decided from the replicas' states, never from the records that the verdict reads.
"""

from jepsen.sim.cluster import SimCluster
from jepsen.sim.ranges import Broken
from kvstore.base.documents.verdict import Verdict, VerdictState
from kvstore.base.verdict import Absent, judge

BEHIND_SECONDS_MAX = 10.0  # several times as long as the nodes take to notice
Place = tuple[str, int]
"""A node's name and a shard."""


def verdict_of(cluster: SimCluster) -> Verdict:
    nodes = [cluster.machines[name].node for name in cluster.serving]
    absent = [Absent(name) for name in cluster.names if name not in cluster.serving]
    return judge([node.admin.status() for node in nodes if node is not None], absent)


def alarm(cluster: SimCluster) -> str | None:
    """What the verdict objects to, or None if it is healthy."""
    verdict = verdict_of(cluster)
    reasons = "; ".join(reason["text"] for reason in verdict["reasons"])
    return None if verdict["state"] == VerdictState.HEALTHY else f"the verdict is {verdict['state']}: {reasons}"


def check_named(cluster: SimCluster, place: Place, why: str, *, is_member: bool = True) -> None:
    """Raise Broken unless one reason of the verdict names the shard, and the node if the shard counts on it."""
    (name, shard), verdict = place, verdict_of(cluster)
    if not any(shard in one["shards"] and (name in one["nodes"] or not is_member) for one in verdict["reasons"]):
        raise Broken("verdict", f"shard {shard} {why} on {name}, but {alarm(cluster) or 'the verdict is healthy'}")


class Stragglers:
    """Finds the voters that take too long to apply what their leader has applied."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._goals: dict[tuple[Place, int], tuple[int, float]] = {}  # by replica id: an index, and when it was set

    def check(self) -> None:
        """Raises Broken. Reads no status while all follow, so it does not affect the run."""
        cluster, now = self._cluster, self._cluster.loop.time()
        replicas = {(name, replica.group): replica for name, replica in cluster.replicas()}
        leaders = {one.group: one for one in sorted(replicas.values(), key=lambda one: one.raw.term) if one.is_leader}
        goals, self._goals = self._goals, {}
        for place, replica in replicas.items():
            leader = leaders.get(replica.group)
            if leader is None or leader.state is None or replica.replica_id not in leader.raw.conf_state.voters:
                continue
            key = place, replica.replica_id
            index, since = goals.get(key, (0, now))
            if replica.state is not None and replica.state.applied_index >= min(index, leader.state.applied_index):
                index, since = leader.state.applied_index, now
            self._goals[key] = index, since
            if now - since > BEHIND_SECONDS_MAX:
                check_named(cluster, place, f"has not applied index {index} for {now - since:.0f} s")
