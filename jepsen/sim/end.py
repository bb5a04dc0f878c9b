"""What must hold once all is mended and everything that was asked last is answered."""

from __future__ import annotations

import asyncio

from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.convergence import WHOLE_SECONDS_MAX, Floors, missing, too_much
from jepsen.sim.invariants import Watch
from jepsen.sim.ranges import Broken

QUIET_SECONDS = 0.5


async def at_the_end(cluster: SimCluster, watch: Watch) -> None:
    """Raises SimulationError, Broken."""
    await _whole(cluster, watch)
    watch.look_at_bounds()
    _same(cluster, watch)
    watch.check()
    names = cluster.running
    stopped = [asyncio.get_running_loop().create_task(cluster.stop(name)) for name in names]
    await asyncio.gather(*stopped)
    await asyncio.sleep(QUIET_SECONDS)
    cluster.check()
    watch.check()


async def _whole(cluster: SimCluster, watch: Watch) -> None:
    """The replication factor is restored, and what was removed is gone."""
    floors: Floors = {}

    def lacking() -> str | None:
        watch.check()
        why = missing(cluster, floors, exact=True) or too_much(cluster)
        return None if why is None else f"the cluster does not become whole: {why}"

    await until(lacking, seconds=WHOLE_SECONDS_MAX)


def _same(cluster: SimCluster, watch: Watch) -> None:
    """All replicas that have applied the same, record by record; of each shard there are some."""
    for name, replica in cluster.replicas():
        node = cluster.machines[name].node
        if replica.state is None or node is None:
            raise Broken("state", f"shard {replica.group} has no state on {name}")
        watch.compare(name, node, replica)
