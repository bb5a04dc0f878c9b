"""The checks that follow healing and the final reads."""

import asyncio
from functools import partial

from jepsen.sim.cluster import SimCluster, until
from jepsen.sim.convergence import WHOLE_SECONDS_MAX, Floors, missing, too_much
from jepsen.sim.invariants import InvariantChecker
from jepsen.sim.ranges import Broken
from jepsen.sim.shared_values import miscounted
from jepsen.sim.verdicts import alarm

QUIET_SECONDS = 0.5
HEALTHY_SECONDS_MAX = 400.0  # a node that has dropped out is on probation for up to 320 s


async def at_the_end(cluster: SimCluster, invariants: InvariantChecker) -> None:
    """Raises SimulationError, Broken."""
    await _whole(cluster, invariants)
    invariants.check_bounds()
    _same(cluster, invariants)
    for name, machine in cluster.machines.items():
        if not machine.damaged and (how := miscounted(machine.disk.state_env.current.data)):
            raise Broken("state", f"on {name}, {how}")
    invariants.check()
    await _healthy(cluster)
    names = cluster.running
    stopped = [asyncio.get_running_loop().create_task(cluster.stop(name)) for name in names]
    await asyncio.gather(*stopped)
    await asyncio.sleep(QUIET_SECONDS)
    cluster.check()
    invariants.check()


async def _whole(cluster: SimCluster, invariants: InvariantChecker) -> None:
    """Check that the replication factor is restored and removed replicas are deleted."""
    floors: Floors = {}

    def lacking() -> str | None:
        invariants.check()
        why = too_much(cluster) or missing(cluster, floors, exact=True)  # the cheaper check first
        return None if why is None else f"the cluster did not converge: {why}"

    await until(lacking, seconds=WHOLE_SECONDS_MAX)


async def _healthy(cluster: SimCluster) -> None:
    for machine in cluster.machines.values():
        machine.clock.offset_ms = 0  # a wrong clock is a fair reason for an alarm
    await until(partial(alarm, cluster), seconds=HEALTHY_SECONDS_MAX)


def _same(cluster: SimCluster, invariants: InvariantChecker) -> None:
    """Compare replicas at the same applied index, record by record."""
    for name, replica in cluster.replicas():
        node = cluster.machines[name].node
        if replica.state is None or node is None:
            raise Broken("state", f"shard {replica.group} has no state on {name}")
        invariants.compare(name, node, replica)
