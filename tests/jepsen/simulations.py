"""Short simulations, and scenarios on a simulated cluster."""

import asyncio
import dataclasses
import random
from collections.abc import Awaitable, Callable
from typing import Any

from jepsen.bugs.bug import SHORT
from jepsen.sim import plan, swarm
from jepsen.sim.cluster import SimCluster
from jepsen.sim.end import at_the_end
from jepsen.sim.faults import SECONDS, Attack
from jepsen.sim.invariants import InvariantChecker
from jepsen.sim.loop import VirtualLoop
from jepsen.sim.plan import Plan
from jepsen.sim.simulation import Result, run_plan
from jepsen.sim.workloads import SIMULATED


def in_cluster(body: Callable[[SimCluster, Attack], Awaitable[None]], *, seed: int = 1) -> None:
    """Run `body` on a bootstrapped three-node cluster, then check that the cluster is healthy."""
    loop = VirtualLoop()
    drawn = swarm.draw(seed, ("register",), ())
    options = dataclasses.replace(drawn, nodes=3, loss=0.0, election_ms=1_000, tick_ms=50, heartbeat_ms=100)
    cluster = SimCluster(loop, options, Plan(options, 1.0, (), (), ()).rng("cluster"))

    async def run() -> None:
        invariants = InvariantChecker(cluster)
        await cluster.begin()
        await body(cluster, Attack(cluster))
        await at_the_end(cluster, invariants)
        invariants.check()
        assert invariants.states > 0

    try:
        loop.run_until_complete(run())
        assert not loop.complaints, loop.complaints
    finally:
        loop.end()


async def write(cluster: SimCluster, count: int) -> None:
    async with cluster.client(random.Random(cluster.loop.time()), timeout=20.0) as client:
        for number in range(count):
            await client.put(f"key/{number}", str(number))


async def flushed(cluster: SimCluster) -> None:
    """Force every node to flush its applied state to disk, even if it would defer the flush."""
    await asyncio.sleep(5.0)
    for machine in cluster.machines.values():
        assert machine.node is not None
        machine.node.multiraft.environment.flush_wanted = True
    await asyncio.sleep(2.0)


def result_of(plan: Plan, *, fails: bool, kind: str = "history") -> Result:
    return Result(
        plan=plan,
        valid=not fails,
        operations=0,
        faults={},
        seconds=0.0,
        processor_seconds=0.0,
        kinds={kind} if fails else set(),
    )


def run_briefly(seed: int, workloads: tuple[str, ...], nemeses: tuple[str, ...], **options: Any) -> Result:
    """A short run that uses all of these faults, whatever the seed."""
    brief = {**SHORT, "nodes": 3, "fault_seconds": 4.0, "nemeses": nemeses, **options}
    return run_plan(plan.draw(dataclasses.replace(swarm.draw(seed, workloads, nemeses), **brief), SIMULATED, SECONDS))
