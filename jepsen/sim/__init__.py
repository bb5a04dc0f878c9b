"""Runs the production store in one thread on a simulated event loop, network and disk.

Read loop.py, network.py, node.py and cluster.py for the environment; swarm.py, plan.py and faults/ for what a seed
does; simulation.py for the phases; invariants.py, verdicts.py and end.py for the checks; shrink.py for reducing a
failure.

Invariant: a seed gives a byte-identical history in any process and under any PYTHONHASHSEED. Code here must not use
    real clocks, sockets, threads or unseeded randomness, or iterate over a set of strings.
"""
