"""Finds transaction and lease state that must not outlast the clients, by reading node state directly."""

from contextlib import suppress

from jepsen.sim.cluster import SimCluster
from kvstore.base.errors import DamagedRecord
from kvstore.server.replica.replica import Replica
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES

LEASE_PLANES = {LEASES: "a lease", LEASE_TIMERS: "a lease timer", KEY_LEASES: "a leased key"}


def leftover(cluster: SimCluster) -> str | None:
    """Describe one leftover. Replicas that were removed may keep theirs, so a shard's leader speaks for it."""
    for name, replica in cluster.replicas():
        if (what := _held_by(replica)) and cluster.leader(replica.group) in (name, None):
            return f"{what} remains in shard {replica.group} on {name}"
    return None


def _held_by(replica: Replica) -> str | None:
    state = replica.state
    if state is None or replica.failed:
        return None
    if state.locks.parts:
        return "a lock"
    if state.locks.commits:
        return "a commit record"
    for plane, what in LEASE_PLANES.items():
        bounds = plane + state.descriptor.start, plane + state.descriptor.end
        with suppress(DamagedRecord):  # the store detects the corruption when it reads the record
            if replica.environment.state_store.scan(*bounds, limit=1, bytes_max=1 << 30)[0]:
                return what
    return None
