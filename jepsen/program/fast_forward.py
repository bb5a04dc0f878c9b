"""Skips the periods in which only heartbeats, gossip and lease renewals would happen.

To nodes and clients, a skip looks as if all machines had been suspended together. It edits only the expiry time of held
leases, on both sides, in place of the renewals that it skipped, and the times from which nodes would infer an outage.

Invariant: a skip ends before the next timer of the program, key TTL, or expiry of an unrenewed lease. Those
           fire by the ordinary code, so they keep their order and are never early.
Invariant: a lease is extended only if its holder is running and has renewed it since the last fault began or ended.
"""

import math
from collections.abc import Collection

from jepsen.program.clients import ClientHost
from jepsen.program.loop import ProgramLoop
from jepsen.program.nemesis import Nemesis
from jepsen.sim.cluster import SimCluster
from kvstore.client.features.renewer import Holding
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.timer_queue import Running
from kvstore.server.state.lease_records import SWEEP, lease_id
from kvstore.server.state.maintenance import Expire

QUIET_SECONDS = 0.4  # for a change to reach its watchers in a stable cluster
RECOVERY_SECONDS = 10.0  # for nodes and clients to react to a fault or its end
LEAD_SECONDS = 0.3  # between a skip and the deadline, for overdue background work
SKIP_SECONDS_MIN = 1.0
STUCK_SECONDS = 30.0


class FastForward:
    def __init__(
        self, loop: ProgramLoop, cluster: SimCluster, clients: Collection[ClientHost], nemesis: Nemesis
    ) -> None:
        self._loop = loop
        self._cluster = cluster
        self._clients = clients
        self._nemesis = nemesis
        self._busy_at = loop.time()

    def poll(self) -> bool:
        """Skip if everything is idle. Returns False if nothing can ever wake the program."""
        loop, now = self._loop, self._loop.time()
        deadline = loop.next_deadline()
        if self._nemesis.injecting or now < self._nemesis.changed_at + RECOVERY_SECONDS:
            self._busy_at = now
            return True
        clients = [client for client in self._clients if client.running]
        leases = {lease.id: lease for client in clients for lease in client.leases}
        replicas = [replica for _, replica in self._cluster.replicas() if replica.state is not None]
        leaders = [replica for replica in replicas if replica.is_leader]
        deadline = min(deadline, self._next_expiry(leaders, leases))
        if (
            deadline < now + LEAD_SECONDS
            or any(client.busy for client in clients)
            or any(map(_has_work, leaders))
            or {replica.group for replica in leaders} != {replica.group for replica in replicas}
        ):
            self._busy_at = now
        quiet = now - max(self._busy_at, loop.active_at)
        if deadline == math.inf:
            return quiet < STUCK_SECONDS
        seconds = deadline - LEAD_SECONDS - now
        renewing = any(lease.request is not None or lease.lost for lease in leases.values())
        if quiet >= QUIET_SECONDS and seconds >= SKIP_SECONDS_MIN and not renewing and loop.can_skip():
            _extend({one.id: one for one in leases.values() if one.due <= now + seconds}, replicas, seconds)
            _hide_outage(self._cluster, seconds)
            loop.skip(seconds)
            self._busy_at = loop.time()
        return True

    def _next_expiry(self, leaders: list[Replica], leases: dict[int, Holding]) -> float:
        """The loop time of the next expiry, or of the next renewal that might fail."""
        queues = [leader.countdown.queue for leader in leaders]
        times = [at_ms / 1_000 for one in queues for at_ms in (one.earliest(), one.read_at()) if at_ms is not None]
        held = set()
        for leader in leaders:
            for at_ms, key, _ in _lease_timers(leader):
                lease = None if key.endswith(SWEEP) else leases.get(lease_id(key))
                if lease is not None and lease.sent > self._nemesis.changed_at:
                    held.add(lease.id)
                else:
                    times.append(at_ms / 1_000)
        return min(times + [lease.due for lease in leases.values() if lease.id not in held], default=math.inf)


def _lease_timers(replica: Replica) -> list[Running]:
    queue = replica.lease_clock.countdown.queue
    return [*queue._taken.values(), *(timer for part in queue._partitions for timer in part.live.values())]


def _has_work(leader: Replica) -> bool:
    assert leader.state is not None
    locks = leader.state.locks
    loading = leader.countdown.loading or leader.lease_clock.countdown.loading
    uncommitted = leader.leads is None or leader.opening or leader.holds_requests or leader.maintainer.pending(Expire)
    return bool(locks.parts or locks.commits or loading or uncommitted)


def _extend(leases: dict[int, Holding], replicas: list[Replica], seconds: float) -> None:
    """Keep the leases alive until their overdue renewal, which follows the skip at once."""
    for lease in leases.values():
        lease.sent += seconds
    for replica in replicas:
        queue = replica.lease_clock.countdown.queue
        for at_ms, key, serial in _lease_timers(replica):
            if not key.endswith(SWEEP) and lease_id(key) in leases:
                queue.set((at_ms + math.ceil(seconds * 1_000), key, serial), at_ms)


def _hide_outage(cluster: SimCluster, seconds: float) -> None:
    """Keep the nodes from treating the skip as an outage, which would extend leases that are not being renewed."""
    skipped_ms = math.ceil(seconds * 1_000)
    for machine in cluster.machines.values():
        if machine.node is not None:
            machine.node.multiraft.core.upkeep._ticked_ms = None
    for _, replica in cluster.replicas():
        if replica.state is not None and (heard := replica.lease_clock._heard) is not None:
            replica.lease_clock._heard = heard[0] + skipped_ms, heard[1]
