"""Fault injection and consistency checking for kvstore. See docs/fault-testing.md for usage.

    checker/    histories, models, consistency checks and the HTML report (its assets are in page/); start here
    workloads/  client operations and how to check them
    faults/     the fault catalogue, partition shapes and the scheduler
    real/       injects faults into real processes
    sim/        injects faults into a deterministic simulation of the whole store
    program/    `simulate`, which runs a user's program in that simulation
    raft_sim/   a much faster simulation of a single Raft group
    bugs/       known bugs, planted to show that the simulations detect them
    commands/   `python -m jepsen`

Invariant: nothing here depends on the test suite, so every command works in an installed package.
Invariant: a check that runs out of time or memory reports "unknown", never a pass.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from jepsen import aliases

__all__ = ["SimulatedCluster", "SimulatedProcess", "SimulationFailed", "SimulationResult", "Stuck", "simulate"]

if TYPE_CHECKING:
    from jepsen.program.cluster import SimulatedCluster, SimulatedProcess
    from jepsen.program.run import SimulationFailed, SimulationResult, Stuck, simulate
else:

    def __getattr__(name: str) -> object:
        """Load the simulator on demand, so that importing a checker does not import the store."""
        if name not in __all__:
            raise AttributeError(f"module 'jepsen' has no attribute {name!r}")
        module = "cluster" if name in ("SimulatedCluster", "SimulatedProcess") else "run"
        return getattr(import_module(f"jepsen.program.{module}"), name)


aliases.install()
