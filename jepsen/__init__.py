"""Fault injection and consistency checking for kvstore. See docs/testing.md for usage.

    checker/    histories, models, consistency checks and the HTML report (its assets are in page/); start here
    workloads/  client operations and how to check them
    faults/     the fault catalogue, partition shapes and the scheduler
    real/       injects faults into real processes
    sim/        injects faults into a deterministic simulation of the whole store
    raft_sim/   a much faster simulation of a single Raft group
    bugs/       known bugs, planted to show that the simulations detect them
    commands/   `python -m jepsen`

Invariant: nothing here depends on the test suite, so every command works in an installed package.
Invariant: a check that runs out of time or memory reports "unknown", never a pass.
"""

from jepsen import aliases

aliases.install()
