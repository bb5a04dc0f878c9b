"""Implements the fault catalogue for the simulator. Read base.py first for the interface and its invariants.

To add a fault, subclass Fault and list it in its module's FAULTS and in jepsen/faults/catalogue.py.
"""

from jepsen.faults import catalogue
from jepsen.sim.faults import (
    administration,
    copies,
    disks,
    elections,
    membership,
    network,
    only_copy,
    processes,
    rollbacks,
)
from jepsen.sim.faults.base import Attack, Fault

FAULTS: dict[str, type[Fault]] = catalogue.register(
    "sim",
    (
        *processes.FAULTS,
        *network.FAULTS,
        *disks.FAULTS,
        *administration.FAULTS,
        *membership.FAULTS,
        *elections.FAULTS,
        *copies.FAULTS,
        *rollbacks.FAULTS,
        *only_copy.FAULTS,
    ),
)
GROUPS = catalogue.groups("sim", FAULTS)
SECONDS = {name: fault.seconds for name, fault in FAULTS.items()}
"""Minimum and maximum fault duration."""

__all__ = ["FAULTS", "GROUPS", "SECONDS", "Attack", "Fault"]
